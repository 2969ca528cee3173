"""Fixtures for buckets. All clients use the loopback, and none looks for credentials or a metadata server."""

import contextlib
import json
import pathlib
import subprocess
import sys
import uuid

import pytest

from crossover_jax.trainer.files.paths import run_path


class Service:
    def __init__(self, process):
        self._process = process
        self.address = f"127.0.0.1:{int(process.stdout.readline())}"

    @contextlib.contextmanager
    def away(self):
        """Make the storage emulator refuse connections inside this context."""
        self._tell("away")
        try:
            yield
        finally:
            self._tell("back")

    def _tell(self, word):
        print(word, file=self._process.stdin, flush=True)
        assert self._process.stdout.readline() == "done\n"


@pytest.fixture(scope="session")
def gcs():
    """Start one storage emulator for all tests of a process, because clients read its variables only once."""
    command = [sys.executable, pathlib.Path(__file__).with_name("gcs_server.py")]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process,
        pytest.MonkeyPatch.context() as patch,
    ):
        service = Service(process)
        for name in ("STORAGE_EMULATOR_HOST", "TENSORSTORE_GCS_HTTP_URL", "CLOUD_STORAGE_EMULATOR_ENDPOINT"):
            patch.setenv(name, f"http://{service.address}")
        for name in ("GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"):
            patch.setenv(name, service.address)
        patch.setenv("NO_GCE_CHECK", "true")
        patch.setenv("GOOGLE_AUTH_TOKEN_FOR_TESTING", "none")
        patch.setenv("GCSFS_NO_TELEMETRY", "1")
        patch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")  # which asks for a bucket's layout by gRPC
        anonymous = {"token": "anon"}
        patch.setenv("FSSPEC_GCS", json.dumps(anonymous))
        import fsspec.config  # it has read the environment already if another package has imported it

        fsspec.config.conf.setdefault("gcs", {}).update(anonymous)
        yield service


@pytest.fixture
def bucket(gcs):
    """A new folder in a bucket, as an `epath.Path`. Processes that the test starts reach it too."""
    return run_path("bucket", f"gs://bucket/{uuid.uuid4().hex[:8]}")
