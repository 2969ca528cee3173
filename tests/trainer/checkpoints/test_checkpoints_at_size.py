"""What matters once checkpoints are large: reading in pieces, errors that are no damage, and the cost of a save."""

import contextlib
import errno
import json
import os
import shutil
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from orbax.checkpoint._src.path import atomicity  # where it makes folders has no public name

from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints import costs, errors, pieces, resume
from crossover_jax.trainer.checkpoints.averaging import StoredModels
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files import buckets, lease, outputs, storage
from tests.trainer.helpers import assert_same_bits

N = 3
RECORD = {"config": {"data": ""}, "best": None}


def drawn(*shape, dtype=np.float32):
    return np.random.default_rng(shape).normal(100, 1, (N, *shape)).astype(dtype)


STATE = TrainState(
    params={
        "a/b.c": [drawn(6, 10, 7), drawn()],
        "half": drawn(40, dtype=jnp.bfloat16),
        "complex": drawn(5, 12) * np.complex64(1 + 2j),
        "boxed": nnx.Param(drawn(3)),
    },
    model_state={"count": drawn(2, dtype=np.int32), "flag": drawn(4) > 100},
    algorithm={"momentum": drawn(50)},
)
SHAPES = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), STATE)
LIKE = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), STATE)


def save(workdir, steps=(1,), state=STATE, record=RECORD):
    with contextlib.closing(checkpoints.Checkpoints(workdir, keep=9)) as saves:
        for step in steps:
            saves.save(step, jax.device_put(state), record)
        saves.end()


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    workdir = tmp_path_factory.mktemp("run")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(costs, "CHUNK_BYTES", 400)
        save(workdir, (1, 2))
    return workdir


@pytest.fixture
def workdir(saved, tmp_path):
    return shutil.copytree(saved, tmp_path / "run")


def leaves_of(workdir):
    return pieces.StoredLeaves(workdir, checkpoints.load_record(workdir, 1))


def test_pieces_give_numpys_mean_and_each_worker_without_the_optimizer(saved, monkeypatch):
    monkeypatch.setattr(pieces, "BLOCK", 8)
    leaves = leaves_of(saved)
    assert max(piece.nbytes for _, _, piece in leaves.pieces("params/a/b.c/0")) <= 400
    opened, open_array = [], pieces.ts.open
    monkeypatch.setattr(pieces.ts, "open", lambda spec, **how: opened.append(spec) or open_array(spec, **how))

    models = StoredModels(leaves, N, SHAPES)
    mean = models.read()
    exact = [np.asarray(leaf).astype(np.complex128) for leaf in jax.tree.leaves(STATE.params)]
    for leaf, workers in zip(jax.tree.leaves(mean.params), exact, strict=True):
        np.testing.assert_allclose(leaf.astype(np.complex128), workers.mean(0), rtol=float(jnp.finfo(leaf.dtype).eps))
    assert mean.consensus_distance == pytest.approx(np.sqrt(sum(x.var(0).sum() for x in exact)), rel=1e-5)
    assert_same_bits(models.read(2)[:2], jax.tree.map(lambda x: x[2], STATE[:2]))
    assert {spec["kvstore"]["path"].partition(".")[0] for spec in opened} == {"params", "model_state"}

    without_task = TrainState(leaves.nested_shapes("params"), leaves.nested_shapes("model_state"), None)
    assert_same_bits(StoredModels(leaves, N, without_task).read().params, mean.params)


def test_a_piece_that_is_not_as_it_was_on_the_device_is_damage(workdir, tmp_path):
    other = jax.tree.map(np.copy, STATE)
    other.params["a/b.c"][0][1, 5, 9, 6] += 1e-5
    save(tmp_path / "other", state=other)
    shutil.rmtree(workdir / "checkpoints/1/state")
    shutil.copytree(tmp_path / "other/checkpoints/1/state", workdir / "checkpoints/1/state")
    with pytest.raises(checkpoints.Damaged, match=r"params/a/b\.c/0 is not as it was saved"):
        StoredModels(leaves_of(workdir), N, SHAPES).read(1, with_distance=False)


def wrapped(cause):
    error = Exception("Encountered error while reading array index")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory while trying to allocate 7516192768 bytes."),
        RuntimeError("can't start new thread"),
        PermissionError(errno.EACCES, "Permission denied"),
        OSError(errno.ESTALE, "Stale file handle"),
        OSError(errno.EMFILE, "Too many open files"),
        ConnectionResetError(),
        wrapped(ValueError("PERMISSION_DENIED: Error reading local file")),
        wrapped(ValueError("ABORTED: All 32 retry attempts failed: UNAVAILABLE: CURL error")),
    ],
    ids=lambda error: repr(error.__cause__ or error)[:30],
)
@pytest.mark.parametrize("reader", [(ocp.PyTreeCheckpointHandler, "restore"), (json, "loads")], ids=["state", "record"])
def test_what_this_machine_lacks_is_no_damage(reader, error, workdir, monkeypatch):
    def fail(*_, **__):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(*reader, fail)
        with pytest.raises(checkpoints.Unreadable, match=r"checkpoints/2 cannot be read here .* left as it is"):
            resume.read_newest(workdir, lambda record: LIKE)
    assert checkpoints.steps(workdir) == [1, 2]


def test_a_file_that_seems_missing_in_a_closed_folder_is_no_damage(workdir, monkeypatch):
    def refuse(path, mode):
        raise PermissionError(errno.EACCES, "Permission denied", os.fspath(path))

    monkeypatch.setattr(errors, "open", refuse, raising=False)  # root, who may run this, is refused nothing
    with (
        pytest.raises(checkpoints.Unreadable, match="Permission denied"),
        errors.classify_read_errors(workdir / "checkpoints/2"),
    ):
        raise FileNotFoundError("No structure could be identified for the checkpoint")


def test_a_save_has_time_for_its_bytes_and_warns_if_it_outlasts_the_notice(tmp_path, monkeypatch, capsys):
    class SlowCommit:
        def result(self, timeout=None):
            if timeout is not None and timeout < 5000:
                raise TimeoutError
            time.sleep(0.01)

    async def slowly(self, *args, **kwargs):
        return [*await write(self, *args, **kwargs), SlowCommit()]

    write = ocp.PyTreeCheckpointHandler.async_save
    monkeypatch.setattr(ocp.PyTreeCheckpointHandler, "async_save", slowly)
    with pytest.raises(checkpoints.NotSaved, match="within its time-out; use faster storage"):
        save(tmp_path / "small")
    monkeypatch.setattr(costs, "MIN_WRITE_RATE", 1.0)  # as if it had 140 GB
    monkeypatch.setenv(costs.NOTICE_VARIABLE, "0.001")
    save(tmp_path / "large", (1, 2))
    assert checkpoints.steps(tmp_path / "large") == [1, 2]
    assert capsys.readouterr().out.count("A kill 0.001 s after SIGTERM would lose") == 1


def test_a_save_on_a_full_disk_leaves_no_thread_that_python_would_wait_for(workdir, monkeypatch):
    async def refuse(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    before = set(threading.enumerate())
    monkeypatch.setattr(atomicity, "_create_tmp_directory", refuse)
    with pytest.raises(checkpoints.NotSaved, match="its last state could not be saved"):
        save(workdir, [3])
    for thread in set(threading.enumerate()) - before:
        if not thread.daemon:
            thread.join(20)
            assert not thread.is_alive()


def test_a_rate_limit_at_the_end_keeps_neither_logs_nor_lock(bucket, monkeypatch):
    from google.api_core.exceptions import TooManyRequests
    from google.cloud.storage import Blob

    refused = set()

    def refuse_once(name):
        request = getattr(Blob, name)

        def refuse(*args, **kwargs):
            if name in refused:
                return request(*args, **kwargs)
            refused.add(name)
            raise TooManyRequests("The object exceeded the rate limit for object mutation operations.")

        monkeypatch.setattr(Blob, name, refuse)

    monkeypatch.setattr(buckets, "PAUSE", 0.0)
    run = storage.open_storage(bucket)
    run.lock()
    run.start()
    (run.local / "curves.png").write_text("last")
    refuse_once("upload_from_string")
    refuse_once("delete")
    monkeypatch.setattr(lease, "LEASE", 1e-3)  # the lock is due for a renewal
    run.close()
    assert (bucket / "curves.png").read_text() == "last"
    assert not (bucket / "lock").exists()
    assert len(refused) == 2


def test_a_large_file_of_an_export_is_uploaded_from_the_disk(bucket, monkeypatch):
    monkeypatch.setattr(outputs, "MAX_IN_MEMORY_BYTES", 3)
    monkeypatch.delattr(buckets, "write")
    outputs.publish(bucket, lambda folder: (folder / "weights").write_text("large"))
    assert (bucket / "weights").read_text() == "large"
