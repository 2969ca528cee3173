"""A stand-in for the Hugging Face Hub on the loopback, as the fixture `hub`."""

import hashlib
import http.server
import json
import re
import threading
import urllib.parse

import httpx2
import pytest
from huggingface_hub import constants

from crossover_jax.finetuning.huggingface import repository

INFO = re.compile(r"/api/(?P<kind>model|dataset)s/(?P<name>[^/]+/[^/]+)/revision/(?P<revision>[^/]+)")
FILE = re.compile(r"(/(?P<kind>dataset)s)?/(?P<name>[^/]+/[^/]+)/resolve/(?P<revision>[^/]+)/(?P<file>.+)")
TREE = re.compile(r"/api/(?P<kind>model|dataset)s/(?P<name>[^/]+/[^/]+)/tree/(?P<revision>[^/]+)")
PAGE = 1000
SILENCE = "silence"
SPENT = {"X-Error-Code": "EgressLimitReached", "X-Error-Message": "You have downloaded 9 TB."}


class Hub(http.server.ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.revisions = {}  # (kind, name, branch or commit): (commit, files)
        self.requests = []
        self.faults = []  # the answers to the next requests: a status, SILENCE, or None for the right one
        self.most_siblings = None  # where the list of files in a repository's info is cut
        self.closing = threading.Event()

    def publish(self, name, folder, kind="model", branch="main"):
        """Make the files of `folder` the newest commit of a branch, and return it."""
        paths = sorted(path for path in folder.rglob("*") if path.is_file())
        files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
        commit = hashlib.sha1(repr(files).encode()).hexdigest()
        self.revisions[kind, name, branch] = self.revisions[kind, name, commit] = commit, files
        return commit


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        hub = self.server
        path = urllib.parse.urlsplit(self.path).path
        match = INFO.fullmatch(path) or TREE.fullmatch(path) or FILE.fullmatch(path)
        if match is None:
            return self.answer(404)
        hub.requests.append(f"{self.command} {path}")
        fault = hub.faults.pop(0) if hub.faults else None
        if fault == SILENCE:
            return hub.closing.wait()
        if fault is not None:
            return self.answer(fault, headers=SPENT if fault == 402 else None)
        kind, name, revision = match["kind"] or "model", match["name"], urllib.parse.unquote(match["revision"])
        if (kind, name, revision) not in hub.revisions:
            code = "RevisionNotFound" if (kind, name, "main") in hub.revisions else "RepoNotFound"
            return self.answer(404, headers={"X-Error-Code": code})
        commit, files = hub.revisions[kind, name, revision]
        if match.re is INFO:
            info = {"id": name, "sha": commit, "siblings": [{"rfilename": file} for file in files][: hub.most_siblings]}
            return self.answer(200, json.dumps(info).encode())
        if match.re is TREE:
            entries = [{"type": "directory", "path": "folder", "oid": "0"}]
            entries += [{"type": "file", "path": file, "size": len(files[file]), "oid": "0"} for file in files]
            start = int(self.path.partition("cursor=")[2] or 0)
            link = {"Link": f'<{hub.url}{path}?cursor={start + PAGE}>; rel="next"'} if entries[start + PAGE :] else {}
            return self.answer(200, json.dumps(entries[start : start + PAGE]).encode(), link)
        content = files.get(urllib.parse.unquote(match["file"]))
        if content is None:
            return self.answer(404, headers={"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit})
        return self.answer(200, content, {"X-Repo-Commit": commit, "ETag": f'"{hashlib.sha256(content).hexdigest()}"'})

    def do_HEAD(self):
        self.do_GET()

    def answer(self, status, content=b"", headers=None):
        self.send_response(status)
        for name, value in {"Content-Length": len(content), **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    def log_message(self, *_):
        pass


@pytest.fixture
def hub(tmp_path_factory, monkeypatch):
    """An empty Hub and an empty cache, also for the processes that the test starts."""
    home = tmp_path_factory.mktemp("hf")
    send = httpx2.Client.send

    def send_to_the_stand_in_only(client, request, **options):
        assert str(request.url).startswith(f"{server.url}/"), request.url
        return send(client, request, **options)

    with Hub() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        monkeypatch.setenv("HF_HOME", str(home))
        monkeypatch.setenv("HF_HUB_CACHE", str(home / "hub"))
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setenv("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, server.url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(httpx2.Client, "send", send_to_the_stand_in_only)
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(home / "hub"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(repository, "BACKOFF", lambda state: 0.0)
        monkeypatch.setattr(repository, "RETRIES", 2)
        monkeypatch.setattr(repository, "RATE_LIMIT_RETRIES", 3)
        yield server
        server.closing.set()
        server.shutdown()
