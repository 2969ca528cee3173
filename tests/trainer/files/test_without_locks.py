"""Caches and workdirs where `flock` excludes nothing, as between the hosts of GPFS, or is missing, as on Lustre."""

import contextlib
import errno
import fcntl
import gzip
import json
import os
import signal
import subprocess
import sys
import threading
import time

import pytest

from crossover_jax.trainer import data
from crossover_jax.trainer.cli import folders
from crossover_jax.trainer.data import builders, corpora, text
from crossover_jax.trainer.files import cache, lease, storage, writers
from crossover_jax.trainer.files.buckets import BucketError
from tests.trainer.data.test_data import as_set, read_by_tfds, write_idx

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
LINES = [f"This is line {number}." for number in range(300)]


def missing(*_):
    raise OSError(errno.ENOSYS, "Function not implemented")


@pytest.fixture(params=[lambda *_: None, missing], ids=["excludes nothing", "missing"])
def _bad_flock(request, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", request.param)


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv(cache.VARIABLE, str(tmp_path / "cache"))
    yield
    assert not list(tmp_path.rglob("*.new"))


def overtaken(work, owner, name, monkeypatch):
    """Return the results of `work` for two writers. The second does all of it while the first calls `owner.name`."""
    original, results = getattr(owner, name), []

    def pause(*args):
        monkeypatch.setattr(owner, name, original)
        other = threading.Thread(target=lambda: results.append(work()))
        other.start()
        other.join()
        return original(*args)

    monkeypatch.setattr(owner, name, pause)
    results.append(work())
    assert len(results) == 2
    return results


@pytest.mark.usefixtures("_bad_flock")
class TestTwoWriters:
    def test_a_prepared_data_set(self, tmp_path, monkeypatch):
        images, labels, *_ = write_idx(tmp_path, "mnist", monkeypatch)

        def prepare():
            builders.prepare("mnist", data_dir=tmp_path / "d", manual_dir=tmp_path)
            return read_by_tfds("mnist", "train", tmp_path / "d")

        assert overtaken(prepare, builders.records, "write_split", monkeypatch) == [as_set(images, labels)] * 2

    def test_a_copy_from_a_bucket_stays_the_file_that_the_first_has_begun_to_read(self, bucket, monkeypatch):
        (bucket / "a.txt").write_bytes(b"words " * 50)

        def read():
            (path,) = text.files(str(bucket))
            return path.read_bytes(), path.stat().st_ctime_ns

        first, second = overtaken(read, cache, "keep_first", monkeypatch)
        assert first == second == (b"words " * 50, first[1])

    def test_a_corpus_for_a_bucket(self, bucket, tmp_path, monkeypatch):
        (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress(b"words " * 50))

        def prepare():
            return corpora.prepare_text("gcide", data_dir=bucket, manual_dir=tmp_path).read_bytes()

        assert overtaken(prepare, corpora.cache, "upload", monkeypatch) == [b"words " * 50] * 2


def test_of_two_versions_that_are_copied_at_once_the_older_is_not_kept_as_the_newer(bucket, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", missing)
    (bucket / "a.txt").write_bytes(b"old")
    request = cache.call_with_retries

    def replace_after_the_answer(*args):
        answer = request(*args)
        if answer == b"old":
            (bucket / "a.txt").write_bytes(b"new")
            with monkeypatch.context() as patch, contextlib.suppress(ZeroDivisionError):  # the other is killed
                patch.setattr(cache, "keep_first", lambda *_: 1 / 0)
                text.files(str(bucket))
        return answer

    monkeypatch.setattr(cache, "call_with_retries", replace_after_the_answer)
    with pytest.raises(data.DataMissing, match="was changed"):
        text.files(str(bucket))
    assert text.files(str(bucket))[0].read_bytes() == b"new"


@contextlib.contextmanager
def another_process():
    with subprocess.Popen(["sleep", "600"]) as process:
        try:
            yield process
        finally:
            process.kill()


def kill_without_reaping(process):
    process.send_signal(signal.SIGKILL)
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)


def test_only_the_work_of_dead_writers_is_deleted(tmp_path, monkeypatch):
    def begin(days, **identity):
        with monkeypatch.context() as patch:
            for name, value in identity.items():
                patch.setattr(os if name == "getpid" else writers, name, lambda *_, value=value: value)
            folder = writers._make_name(tmp_path)
        (folder / "shards").mkdir(parents=True)
        (folder / "shards/0").touch()
        for path, age in ((folder, 9), (folder / "shards", 9), (folder / "shards/0", days)):
            os.utime(path, (time.time() - age * 86400,) * 2)
        return folder

    with another_process() as alive, another_process() as killed:
        kept = {begin(9, getpid=alive.pid), begin(0.9, pid_namespace="another host"), tmp_path / ".mine.new"}
        begin(0, getpid=killed.pid), begin(0, getpid=alive.pid, start_of="1"), begin(1.1, pid_namespace="another host")
        (tmp_path / ".mine.new").touch()
        os.utime(tmp_path / ".mine.new", (0, 0))
        kill_without_reaping(killed)
        with writers.unfinished(tmp_path):
            assert set(tmp_path.iterdir()) == kept
    for path in kept:
        writers._delete(path)


@pytest.mark.usefixtures("_bad_flock")
def test_a_workdir_has_one_run_at_a_time_and_outlives_a_killed_one(tmp_path, monkeypatch):
    monkeypatch.setattr(lease, "LEASE", 1.0)
    workdir = tmp_path / "run"
    first, second, third = (storage.open_storage(workdir) for _ in range(3))
    first.lock()
    lease.LEASE = 6.0  # the second waits for a renewal, however busy the machine is
    with pytest.raises(ValueError, match="must be of one run at a time"), folders.removed_if_refused([workdir]):
        second.lock()
    second.close()
    assert storage.is_in_use(workdir)
    first._closing.set()  # it hangs, or was killed on another host
    first._renewer.join()
    lease.LEASE = 0.3
    third.lock()
    with pytest.raises(BucketError, match="another run has taken over"):
        first.sync()
    first.close()
    assert (workdir / storage.LEASE).exists()
    third.close()
    assert not (workdir / storage.LEASE).exists()


@pytest.mark.parametrize(
    ("holder", "has_flock", "is_free"),
    [
        ("killed", False, True),
        ("with an id that is used again", False, True),
        ("of the original of this copy", False, True),
        ("in an earlier container", True, True),
        ("in an earlier container", False, False),
        ("on another host", True, False),
        ("alive", True, False),
    ],
)
def test_a_lease_is_awaited_only_if_its_holder_may_live(holder, has_flock, is_free, tmp_path, monkeypatch):
    if not has_flock:
        monkeypatch.setattr(fcntl, "flock", missing)
    monkeypatch.setattr(lease.processes, "say", lambda _: 1 / 0)  # it says that it waits
    with another_process() as process:
        changes = {
            "with an id that is used again": {"started": "1"},
            "of the original of this copy": {"folder": 1},
            "in an earlier container": {"pids": "other"},
            "on another host": {"pids": "other", "flock": "other"},
        }
        about = lease.DiskLease(tmp_path / storage.LEASE, has_flock=has_flock)._about
        about |= {"pid": process.pid, "started": writers.start_of(process.pid), "generation": 1}
        (tmp_path / storage.LEASE).write_text(json.dumps(about | changes.get(holder, {})))
        if holder == "killed":
            kill_without_reaping(process)
        assert storage.is_in_use(tmp_path) != is_free
        restart = storage.open_storage(tmp_path)
        with contextlib.closing(restart), contextlib.nullcontext() if is_free else pytest.raises(ZeroDivisionError):
            restart.lock()
        if not is_free:  # a sweep does not wait for one that has expired
            os.utime(tmp_path / storage.LEASE, (0, 0))
            assert not storage.is_in_use(tmp_path)


def test_a_full_disk_ends_no_run_by_its_lease(tmp_path, monkeypatch):
    def full(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with contextlib.closing(storage.open_storage(tmp_path)) as run:
        run.lock()
        monkeypatch.setattr(lease, "replacing", full)
        monkeypatch.setattr(lease, "LEASE", 0.0)
        run.sync()
    assert not storage.is_in_use(tmp_path)
