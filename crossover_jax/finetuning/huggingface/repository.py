"""Downloads a Hub model or data set at one commit, with few requests and with retries during an outage.

One request gives a revision's commit and, unless it has many, the names of its files. This list is saved in the Hub's
cache folder. So a fully downloaded commit needs no further request, and a partial download is never mistaken for a
complete one.
"""

import contextlib
import dataclasses
import json
import pathlib
import re
import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Literal, TypeVar

import numpy as np
import tenacity
import tqdm

from crossover_jax.trainer import processes
from crossover_jax.trainer.files.outputs import replacing
from crossover_jax.trainer.quoting import one_line

T = TypeVar("T")
Kind = Literal["model", "dataset"]
NOUNS = {"model": "model", "dataset": "data set"}
COMMIT = re.compile("[0-9a-f]{40}")
BACKOFF = tenacity.wait_exponential_jitter(max=60)  # 1, 2, 4, ... seconds; by the jitter, hosts do not retry at once
RETRIES = 4
TRUSTED_FILES = range(1, 1000)  # the Hub may cut a longer list in a repository's info, or leave it empty
RATE_LIMIT_RETRIES = 10  # the Hub counts requests in windows of five minutes


@dataclasses.dataclass(frozen=True)
class Snapshot:
    """The files of a repository at a commit. `folder` holds those that have been downloaded."""

    repository: str
    kind: Kind
    commit: str
    files: tuple[str, ...]

    @property
    def folder(self) -> pathlib.Path:
        return _cache_folder(self.repository, self.kind) / "snapshots" / self.commit

    def download(self, names: Iterable[str]) -> list[pathlib.Path]:
        """Download these files unless they are cached, and return their paths. Raises `ValueError`."""
        from huggingface_hub import hf_hub_download

        fetch = partial(hf_hub_download, repo_type=self.kind, revision=self.commit)
        paths = []
        for name in names:
            paths.append(self.folder / name)
            if not paths[-1].is_file():
                _call_with_retries(
                    partial(fetch, self.repository, name), f"{name} of the {NOUNS[self.kind]} {self.repository}"
                )
        return paths


_resolved: dict[tuple[pathlib.Path, str], Snapshot] = {}  # so that all readers in this process see the same commit


def snapshot(repository: str, revision: str | None = None, *, kind: Kind = "model") -> Snapshot:
    """Return a repository's commit and file list at a branch, tag or commit; None is the main branch.

    Raises `ValueError`.
    """
    key = _cache_folder(repository, kind), revision or "main"
    return _resolved.get(key) or _resolve(repository, revision or "main", kind)


def shared_commit(repository: str, revision: str | None = None, *, kind: Kind = "model") -> str:
    """Resolve `revision` to the same commit on all processes. All must call this; only the first asks the Hub."""
    if revision is not None and COMMIT.fullmatch(revision):
        return revision
    commit = "0" * 40
    with processes.agreement():
        if processes.is_first():
            commit = _resolve(repository, revision or "main", kind).commit
    return bytes(processes.fetch(np.frombuffer(commit.encode(), np.uint8))[:40]).decode()


def cached_folder(repository: str, revision: str | None = None, *, kind: Kind = "model") -> pathlib.Path | None:
    """Return the cache folder of the commit that `revision` last resolved to here, or None if it never did."""
    root = _cache_folder(repository, kind)
    commit = revision or "main"
    with contextlib.suppress(OSError):
        commit = (root / "refs" / commit).read_text().strip()
    return root / "snapshots" / commit if COMMIT.fullmatch(commit) else None


def _resolve(repository: str, revision: str, kind: Kind) -> Snapshot:
    """Resolve a revision to its commit and file list, and remember the result for this process."""
    result = _read_cached_listing(repository, revision, kind) if COMMIT.fullmatch(revision) else None
    if result is None:
        result = _request_snapshot(repository, revision, kind)
    for name in (revision, result.commit):
        _resolved[_cache_folder(repository, kind), name] = result
    return result


def _request_snapshot(repository: str, revision: str, kind: Kind) -> Snapshot:
    """Ask the Hub for a revision's commit and file list, falling back to the cache.

    With a cached commit, it retries only once. Outages were tested only against a mock.
    """
    from huggingface_hub import HfApi, constants

    cached = _find_cached_snapshot(repository, revision, kind)
    if cached is not None and constants.HF_HUB_OFFLINE:
        return cached
    request = partial(
        HfApi().repo_info, repository, revision=revision, repo_type=kind, timeout=constants.HF_HUB_ETAG_TIMEOUT
    )
    name = repository if revision == "main" else f"{repository}@{revision}"
    try:
        info: Any = _call_with_retries(request, f"the {NOUNS[kind]} {name}", retries=None if cached is None else 1)
    except ValueError as error:  # includes denied access: a job may lack the token that filled the cache
        if cached is None:
            raise
        cause = _summarize_error(error.__cause__ or error)
        _warn(f"the Hub does not serve {name} ({cause}): taking commit {cached.commit} from the cache")
        return cached
    result = _read_cached_listing(repository, str(info.sha), kind)
    if result is None:
        files = [sibling.rfilename for sibling in info.siblings or ()]
        if len(files) not in TRUSTED_FILES:
            files = _list_tree(repository, str(info.sha), kind, f"the {NOUNS[kind]} {name}")
        result = Snapshot(repository, kind, str(info.sha), tuple(sorted(files)))
        _try_write_atomically(_listing_path(repository, result.commit, kind), json.dumps({"all": result.files}))
    if revision != result.commit:
        _try_write_atomically(
            _cache_folder(repository, kind) / "refs" / revision, result.commit
        )  # huggingface_hub reads this file too
    return result


def _list_tree(repository: str, commit: str, kind: Kind, what: str) -> list[str]:
    """List all files of a commit, with one request for each thousand. `HfApi.list_repo_tree` has no timeout."""
    from huggingface_hub import constants, utils

    def request_page(url: str) -> Any:
        timeout = constants.HF_HUB_DOWNLOAD_TIMEOUT
        response = utils.get_session().get(url, headers=utils.build_hf_headers(), timeout=timeout)
        utils.hf_raise_for_status(response)
        return response

    files: list[str] = []
    url = f"{constants.ENDPOINT}/api/{kind}s/{repository}/tree/{commit}?recursive=true"
    interval = 0.1 if sys.stderr.isatty() else 30.0
    with tqdm.tqdm(desc=f"listing {what}", unit=" files", delay=2.0, mininterval=interval, maxinterval=30.0) as bar:
        while url:
            page = _call_with_retries(partial(request_page, url), what)
            files += [entry["path"] for entry in page.json() if entry["type"] == "file"]
            bar.update(len(files) - bar.n)
            url = page.links.get("next", {}).get("url")
    return files


def _find_cached_snapshot(repository: str, revision: str, kind: Kind) -> Snapshot | None:
    """Return a revision's snapshot from the cache, or None.

    If another program fetched the model, the snapshot has only the files that it downloaded.
    """
    from huggingface_hub import constants

    folder = cached_folder(repository, revision, kind=kind)
    if folder is None or not folder.is_dir():
        return None
    listed = _read_cached_listing(repository, folder.name, kind)
    # A data set needs the saved file list, because a missing file would go unnoticed.
    if listed is not None or kind == "dataset":
        return listed
    if not constants.HF_HUB_OFFLINE and not any(folder.glob("*.safetensors")):
        return None
    files = (path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())
    return Snapshot(repository, kind, folder.name, tuple(sorted(files)))


def _read_cached_listing(repository: str, commit: str, kind: Kind) -> Snapshot | None:
    try:
        files = json.loads(_listing_path(repository, commit, kind).read_text())
    except (OSError, ValueError):
        return None
    if isinstance(files, dict):
        return Snapshot(repository, kind, commit, tuple(files["all"]))
    # A bare list is that of the repository's info.
    return Snapshot(repository, kind, commit, tuple(files)) if len(files) in TRUSTED_FILES else None


def _cache_folder(repository: str, kind: Kind) -> pathlib.Path:
    from huggingface_hub import constants

    return pathlib.Path(constants.HF_HUB_CACHE).expanduser().resolve() / f"{kind}s--{repository.replace('/', '--')}"


def _listing_path(repository: str, commit: str, kind: Kind) -> pathlib.Path:
    return _cache_folder(repository, kind) / ".crossover_jax" / f"{commit}.json"


def _try_write_atomically(path: pathlib.Path, text: str) -> None:
    """Write a file atomically and ignore errors: hosts may share the cache, and it may be read-only."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        with replacing(path) as file:
            file.write(text.encode())


def _call_with_retries(request: Callable[[], T], what: str, retries: int | None = None) -> T:
    """Call `request`, and retry transient failures with backoff. `what` names it in messages. Raises `ValueError`."""
    import httpx2  # comes with huggingface_hub
    from huggingface_hub import errors

    def should_retry(state: tenacity.RetryCallState) -> bool:
        error = _cause_of(state.outcome and state.outcome.exception())
        status = _http_status(error)
        is_transient = (
            isinstance(error, httpx2.TransportError) or _is_from_xet(error) or status in (408, 429) or status >= 500
        )
        if is_transient and state.attempt_number == 1:
            _warn(f"waiting for the Hub to serve {what}: {_summarize_error(error)}")
        return is_transient and state.attempt_number <= (retries or (RATE_LIMIT_RETRIES if status == 429 else RETRIES))

    try:
        return tenacity.Retrying(retry=should_retry, wait=BACKOFF)(request)
    except (OSError, RuntimeError, httpx2.HTTPError, errors.HFValidationError) as error:
        raise ValueError(_explain_hub_error(_cause_of(error), what)) from _cause_of(error)


def _cause_of(error: Any) -> Any:
    """Return the error of the request itself, which a download reports as a missing local file."""
    from huggingface_hub import errors

    return (error.__cause__ or error) if isinstance(error, errors.LocalEntryNotFoundError) else error


def _is_from_xet(error: BaseException | None) -> bool:
    """Whether an error is a failed transfer of a large file. Xet raises these built-in types, and no subclass."""
    return type(error) in (RuntimeError, ConnectionError, TimeoutError)


def _explain_hub_error(error: BaseException, what: str) -> str:
    from huggingface_hub import errors

    status = _http_status(error)
    if isinstance(error, errors.GatedRepoError):
        advice = "it is gated, so accept its terms there, then run `hf auth login` or set HF_TOKEN"
    elif isinstance(error, errors.RevisionNotFoundError):
        advice = "it has no such branch, tag or commit"
    elif isinstance(error, errors.HFValidationError) or status in (401, 404):
        advice = "check the spelling of its name or folder, or run `hf auth login` if it is private"
    elif status == 402:
        advice = one_line(getattr(error, "server_message", None) or "your account's downloads are used up").rstrip(".")
    elif _is_from_xet(error):
        advice = (
            "check the network and the free space of HF_HOME, or set HF_HUB_DISABLE_XET=1 to download by plain HTTP"
        )
    elif status == 403:
        advice = "give your token (HF_TOKEN) the right to read it, or ask who runs your proxy"
    elif status == 429:
        advice = "set HF_TOKEN for a higher limit, or start again in five minutes"
    elif isinstance(error, OSError) and error.strerror:
        return f"{what} cannot be written to the Hub's cache ({error.strerror}): set HF_HOME to another folder."
    else:
        advice = "check the network, HF_ENDPOINT and HF_HUB_OFFLINE, or name a folder with its files"
    return (
        f"{what} is not in the cache, and the Hugging Face Hub does not serve it ({_summarize_error(error)}): {advice}."
    )


def _http_status(error: Any) -> int:
    """Return an error's HTTP status code, or 0 if there was no response."""
    return getattr(getattr(error, "response", None), "status_code", 0)


def _summarize_error(error: Any) -> str:
    if _http_status(error):
        return f"HTTP {_http_status(error)} {error.response.reason_phrase}".strip()
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {first_line[:200]}"


def _warn(message: str) -> None:
    """Print a warning to stderr. `processes.say` would start JAX before the processes have joined."""
    print(f"WARNING: {message}", file=sys.stderr, flush=True)
