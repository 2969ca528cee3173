"""Google Cloud Storage on the loopback, for tests: `gcp-storage-emulator`, plus what a run relies on and it lacks.

It prints its port. The lines "away" and "back" on its standard input close and reopen that port, and are answered when
done; the objects stay. It ends with its input.
"""

import http
import http.server
import logging
import re
import sys
import threading

from gcp_storage_emulator import exceptions, server, storage

BUCKET = "bucket"
OBJECTS = storage.Storage(use_memory_fs=True)
ONE_AT_A_TIME = threading.Lock()


def get_generation(request):
    """Return the generation of the requested object, or "0" if there is none, as in the API's conditions."""
    name = request.params.get("object_id") or request.query.get("name", [""])[0]
    if request.query.get("uploadType") == ["multipart"]:
        name = request.data["meta"].get("name", name)
    try:
        return str(OBJECTS.get_file_obj(request.params.get("bucket_name"), name)["generation"])
    except exceptions.NotFound:
        return "0"


def with_generations(handler):
    """Wrap a handler to refuse requests for another generation, and to report the generation that it serves."""

    def handle(request, response, objects):
        if request.method in ("POST", "PUT"):
            _ = request.data  # before the lock: a client may be stopped while it sends
        with ONE_AT_A_TIME:  # so that a condition and its write are atomic
            answer(request, response, objects)

    def answer(request, response, objects):
        generation = get_generation(request)
        if request.query.get("ifGenerationMatch", [generation]) != [generation]:
            response.status = http.HTTPStatus.PRECONDITION_FAILED
            response.json({"error": {"code": 412, "message": "Precondition Failed"}})
            return
        if request.query.get("alt") == ["media"] and generation != "0":
            response["x-goog-generation"] = generation
        handler(request, response, objects)

    return handle


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 256

    def finish_request(self, request, client_address):
        server.RequestHandler(OBJECTS, request, client_address, self)

    def handle_error(self, request, client_address):
        """Ignore errors, since tests kill clients in the middle of requests."""


def listen(port):
    listening = Server(("127.0.0.1", port), server.RequestHandler)
    threading.Thread(target=listening.serve_forever, daemon=True).start()
    return listening


def main():
    logging.disable()  # it logs each object that a client looks for in vain
    server.HANDLERS = tuple(
        (re.compile(path), {method: with_generations(handler) for method, handler in methods.items()})
        for path, methods in server.HANDLERS
    )
    OBJECTS.create_bucket(BUCKET, {"kind": "storage#bucket", "id": BUCKET, "name": BUCKET})
    listening = listen(0)
    port = listening.server_address[1]
    print(port, flush=True)
    for line in sys.stdin:
        if line.strip() == "away":
            listening.shutdown()
            listening.server_close()
        else:
            listening = listen(port)
        print("done", flush=True)


if __name__ == "__main__":
    main()
