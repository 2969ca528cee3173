"""A mock of the calls that gcloud makes to the APIs of Cloud TPU and Compute Engine: `tpu_api.py FOLDER PORT`.

It reads the files of `stand_in_gcloud.py` in FOLDER. Host i has the address 127.0.1.(i + 1), and accepts the keys
that gcloud has put into its node's metadata.
"""

import http.server
import json
import pathlib
import re
import sys

FOLDER = pathlib.Path(sys.argv[1] if __name__ == "__main__" else ".")
DONE = {"name": "projects/p/locations/z/operations/o", "done": True, "response": {}}
NOT_FOUND = {"error": {"code": 404, "status": "NOT_FOUND", "message": "Resource was not found"}}


class Api(http.server.BaseHTTPRequestHandler):
    nodes = ()  # their names
    keys = ""

    def answer(self, path, body):
        num_hosts = len(json.loads((FOLDER / "hosts.json").read_text()))
        if path.startswith("/compute/v1/projects/"):
            return {"name": "p"}
        if "/operations/" in path:
            return DONE | {"response": {"name": f"projects/p/locations/z/nodes/{Api.nodes[0]}"} if Api.nodes else {}}
        if path.endswith("/queuedResources") and self.command == "POST":
            [spec] = body["tpu"]["nodeSpec"]
            many = spec.get("multisliceParams")
            Api.nodes = [f"{many['nodeIdPrefix']}-{i}" for i in range(many["nodeCount"])] if many else [spec["nodeId"]]
            for host in range(num_hosts):
                (FOLDER / f"home-{host}").mkdir()
            return DONE
        if not Api.nodes:
            return NOT_FOUND
        if "/queuedResources/" in path and self.command == "DELETE":
            Api.nodes = ()
            return DONE
        if "/queuedResources/" in path:
            state = "SUSPENDED" if list(FOLDER.glob("lost-*")) else "ACTIVE"
            specs = [{"nodeId": name} for name in Api.nodes]
            return {"name": path.partition("/v2/")[2], "state": {"state": state}, "tpu": {"nodeSpec": specs}}
        if path.endswith(":getGuestAttributes"):
            return NOT_FOUND
        if self.command == "PATCH":
            Api.keys = body["metadata"]["ssh-keys"]
            (FOLDER / "authorized_keys").write_text(re.sub(r"(?m)^\w+:", "", Api.keys))
            return DONE
        index = Api.nodes.index(path.rpartition("/")[2])
        per_slice = num_hosts // len(Api.nodes)
        hosts = range(index * per_slice, (index + 1) * per_slice)
        return {
            "id": str(index + 1),
            "apiVersion": "V2",
            "state": "PREEMPTED" if (FOLDER / f"lost-{index}").exists() else "READY",
            "metadata": {"ssh-keys": Api.keys},
            "networkEndpoints": [{"ipAddress": f"127.0.1.{host + 1}"} for host in hosts],
        }

    def do_GET(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        answer = self.answer(self.path.partition("?")[0], body)
        text = json.dumps(answer).encode()
        self.send_response(404 if answer is NOT_FOUND else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_POST = do_PATCH = do_DELETE = do_GET


if __name__ == "__main__":
    with http.server.HTTPServer(("127.0.0.1", int(sys.argv[2])), Api) as server:
        (FOLDER / "listening").touch()
        server.serve_forever()
