"""A run in a bucket, on a local server, against the same run on a disk."""

import asyncio
import json
import subprocess
import sys
import threading
import types

import fsspec
import jax
import pytest

from crossover_jax.trainer import checkpoints, train
from crossover_jax.trainer.files import buckets, lease, paths, storage, writers
from crossover_jax.trainer.files.workdir import local_copy
from tests.trainer.helpers import assert_same_bits, drop_timings, override_config, read_rows, sigterm_at, small_config
from tests.trainer.run.set_ups import share_set_ups


@pytest.fixture(scope="module")
def config(data_dir):
    return override_config(
        small_config(data_dir), steps=4, checkpoint__every=2, num_workers=2, dataset__eval_split="test[:200]"
    )


@pytest.fixture(scope="module")
def on_a_disk(config, jobs, tmp_path_factory):
    with share_set_ups(jobs):
        return train.train(config, tmp_path_factory.mktemp("disk"))


@pytest.fixture
def short_lease(monkeypatch):
    monkeypatch.setattr(lease, "LEASE", 0.6)
    monkeypatch.setattr(buckets, "PAUSE", 0.05)


def names(folder):
    return sorted(path.name for path in buckets.list_folder(folder))


@pytest.mark.usefixtures("shared_set_ups")
def test_a_run_that_is_preempted_and_killed_in_a_save_ends_as_on_a_disk(config, on_a_disk, bucket):
    with pytest.raises(train.Preempted, match="ended at step 3 by SIGTERM"):
        train.train(config, str(bucket), on_step=sigterm_at(3))
    assert checkpoints.steps(bucket) == [2, 3]
    (bucket / "checkpoints/3/commit_success.txt").unlink()  # all of it is there but the last object
    assert checkpoints.steps(bucket) == [2]

    state, rows = train.train(config, str(bucket))
    assert_same_bits(state, on_a_disk[0])
    assert drop_timings(rows) == drop_timings(read_rows(bucket)) == drop_timings(on_a_disk[1])
    assert names(bucket / "checkpoints") == ["2", "4"]
    kept = [name for name in names(bucket) if not name.startswith("events.out.tfevents.")]
    assert kept == ["checkpoints", "config.json", "curves.png", "logs", "metrics.jsonl", "origins.json", "status.json"]
    assert len(kept) < len(names(bucket))
    log = (bucket / "logs/process-0.log").read_text()
    assert log.index("ended at step 3") < log.index("after step 2") < log.index("accuracy, averaged model")
    with local_copy(bucket) as copy:
        assert read_rows(copy) == rows

    (bucket / "checkpoints/4/record/metadata").write_text("[]")
    state, _ = train.train(config, str(bucket))
    assert_same_bits(state, on_a_disk[0])
    assert (bucket / "damaged/4/record/metadata").read_text() == "[]"


@pytest.mark.usefixtures("shared_set_ups")
def test_a_run_waits_for_a_bucket_that_is_away_and_no_checkpoint_is_newer_than_its_rows(
    config, on_a_disk, bucket, gcs, short_lease, monkeypatch
):
    is_missed = threading.Event()
    is_gone = threading.Event()
    is_outage = buckets._is_outage
    monkeypatch.setattr(buckets, "_is_outage", lambda error: is_missed.set() or is_outage(error))
    # gcsfs would pause for 35 s before it reports the outage.
    monkeypatch.setattr("gcsfs.retry.asyncio", types.SimpleNamespace(sleep=lambda _: asyncio.sleep(0)))
    monkeypatch.setattr(lease, "LEASE", 600.0)  # so that only saves upload

    def outage():
        with gcs.away():
            is_gone.set()
            is_missed.wait(120)

    thread = threading.Thread(target=outage)

    def on_step(step):
        if step.number == 2:
            thread.start()
            is_gone.wait(120)
        if step.number == 3:
            assert [row["step"] for row in read_rows(bucket)] == [1, 2]

    state, _ = train.train(config, bucket, on_step=on_step)
    thread.join()
    assert is_missed.is_set()
    assert_same_bits(state, on_a_disk[0])
    assert drop_timings(read_rows(bucket)) == drop_timings(on_a_disk[1])


def test_a_second_run_is_refused_and_writes_nothing(config, bucket, short_lease):
    first = storage.open_storage(bucket)
    first.lock()
    first.start()
    lease.LEASE = 30.0  # the second waits for a renewal, however busy the machine is
    try:
        with pytest.raises(ValueError, match=r"^`workdir` must be of one run at a time, got gs://.* another runs, on "):
            train.train(config, bucket)
        assert "logs" not in names(bucket)
        first.sync()  # it still has the lock
    finally:
        first.close()
    assert "lock" not in names(bucket)


def test_a_lock_that_is_not_renewed_is_taken_and_its_old_holder_writes_nothing_more(bucket, short_lease):
    old = storage.open_storage(bucket)
    old.lock()
    new = storage.open_storage(bucket)
    new.lock()
    (old.local / "metrics.jsonl").write_text("late\n")
    with pytest.raises(buckets.BucketError, match=r"^another run has taken over gs://"):
        old.sync()
    old.close()
    assert names(bucket) == ["lock"]
    new.close()
    assert names(bucket) == []


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_lock_of_a_process_that_died_on_this_host_is_taken_without_waiting(bucket, monkeypatch):
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        pass
    (bucket / "lock").write_text(json.dumps({"pid": process.pid, "pids": writers.pid_namespace(), "token": "theirs"}))
    monkeypatch.setattr(lease.processes, "say", lambda message: pytest.fail(message))
    lease.Lease(bucket / "lock").acquire()
    assert json.loads((bucket / "lock").read_text())["token"] != "theirs"


def test_of_many_that_start_at_once_one_gets_the_lock(bucket):
    leases = [lease.Lease(bucket / "lock") for _ in range(8)]
    won = []
    threads = [threading.Thread(target=lambda own=own: won.append(own._write())) for own in leases]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(won) == [False] * 7 + [True]


def test_a_listing_shows_what_another_client_has_written_since(bucket):
    (bucket / "a").write_text("")
    assert names(bucket) == ["a"]
    with fsspec.filesystem("gcs", skip_instance_cache=True).open(str(bucket / "b"), "wb") as file:
        file.write(b"b")
    assert names(bucket) == ["a", "b"]


def test_a_bucket_that_does_not_exist_is_one_sentence(config, gcs):
    with pytest.raises(buckets.BucketError, match=r"^gs://nowhere/run/lock must be in a bucket that exists") as error:
        train.train(config, "gs://nowhere/run", devices=jax.devices()[:1])
    assert "\n" not in str(error.value)


def test_without_the_extra_a_bucket_says_what_to_install(monkeypatch):
    monkeypatch.setattr(paths.importlib.util, "find_spec", lambda name: None)
    with pytest.raises(ValueError, match=r"gs://b/run, which needs the extra `gcs`"):
        paths.run_path("workdir", "gs://b/run")


def test_listings_are_fresh_also_if_the_caller_has_used_a_bucket_first(bucket):
    program = f"""
import gcsfs
from etils import epath
from crossover_jax.trainer.files.paths import run_path

(epath.Path("{bucket}") / "first").write_text("1")
folder = run_path("workdir", "{bucket}")
list(folder.iterdir())
with gcsfs.GCSFileSystem(skip_instance_cache=True).open("{bucket}/second", "w") as file:
    file.write("2")
print(*sorted(path.name for path in folder.iterdir()))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "first second\n"
