"""φ and its momentum are stored once, and come back for all workers."""

import contextlib
import pathlib
import sys

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.algorithms.outer_steps import OuterState
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints import costs, omissions, pieces, reading, saving
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.trainer.helpers import assert_same_bits

N, SHAPE = 4, (64, 256)
PLACES = {
    "fsdp": lambda: cj.make_mesh(N, {"fsdp": 2}, devices=jax.devices()[: 2 * N]),
    "shared devices": lambda: cj.on_devices(N, jax.devices()[:2]),
    "simulated": lambda: N,
}


def make_random_replicas(seed, num_different):
    values = np.random.default_rng(seed).integers(0, 1 << 30, (num_different, *SHAPE), np.uint32)  # nothing to compress
    return np.broadcast_to(values.view(np.float32), (N, *SHAPE)).copy()


ALMOST = make_random_replicas(3, 1)
ALMOST[2, 5, 7] *= -1
STATE = TrainState(
    {"w": make_random_replicas(0, N)},
    {},
    OuterState(None, {"w": make_random_replicas(1, 1)}, {"trace": make_random_replicas(2, 1), "error": ALMOST}),
)


def make_abstract_state(place):
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), STATE)
    specs = jax.tree.map(lambda _: P("fsdp"), shapes) if place == "fsdp" else None
    return cj.abstract_copies(shapes, PLACES[place](), specs=specs)


def saved(workdir, place):
    state = jax.tree.map(lambda x, own: jax.device_put(x, own.sharding), STATE, make_abstract_state(place))
    with contextlib.closing(checkpoints.Checkpoints(workdir, keep=1)) as saves:
        saves.save(1, state, {})
        saves.end()
    num_bytes = sum(path.stat().st_size for path in workdir.rglob("*") if path.is_file())
    return checkpoints.load_record(workdir, 1), num_bytes / STATE.params["w"][0].nbytes


@pytest.mark.parametrize("place", PLACES)
def test_equal_leaves_take_one_workers_room_and_come_back_in_any_layout(place, tmp_path, monkeypatch):
    monkeypatch.setattr(omissions, "LARGE", 0)
    monkeypatch.setattr(saving, "SMALL_LEAF_BYTES", 0)
    monkeypatch.setattr(costs, "CHUNK_BYTES", 1 << 15)
    record, num_models = saved(tmp_path, place)
    assert record.stored_once == ["algorithm/slow/w", "algorithm/outer/trace"]
    assert num_models < 2 * N + 2.5  # less where the nearly equal workers share a chunk, which is compressed
    unplaced = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), STATE)
    for target in (
        *map(make_abstract_state, PLACES),
        unplaced,
        checkpoints.shard_for_resize(make_abstract_state("simulated"), PLACES["fsdp"]()),
    ):
        state = checkpoints.restore(tmp_path, record, target)
        checkpoints.verify(record, state)
        assert_same_bits(state, STATE)
        for leaf, own in zip(jax.tree.leaves(state), jax.tree.leaves(target), strict=True):
            assert own.sharding is None or own.sharding == leaf.sharding
    leaves = pieces.StoredLeaves(tmp_path, record)
    for _ in range(2):  # with the checksums, and without
        assert {worker for worker, _, _ in leaves.pieces("algorithm/slow/w", 2)} == {2}
        assert_same_bits(leaves.whole("algorithm/slow/w"), STATE.algorithm.slow["w"])


def test_a_small_state_is_stored_whole_and_format_4_still_opens(tmp_path, monkeypatch):
    monkeypatch.setattr(saving, "FORMAT", 4)
    record, _ = saved(tmp_path, "simulated")
    assert (record.format, record.stored_once) == (4, [])
    assert_same_bits(reading.restore(tmp_path, record._replace(stored_once=()), make_abstract_state("fsdp")), STATE)


TWO_PROCESSES = """
import contextlib, pathlib, sys, jax, numpy as np
jax.distributed.initialize(f"127.0.0.1:{sys.argv[1]}", 2, int(sys.argv[2]), cluster_detection_method="deactivate")
from tests.trainer.checkpoints.test_replicas import STATE, checkpoints, make_abstract_state, omissions
omissions.LARGE, workdir = 0, pathlib.Path(sys.argv[3])
shapes = make_abstract_state("fsdp")
state = jax.tree.map(lambda x, y: jax.make_array_from_callback(x.shape, y.sharding, x.__getitem__), STATE, shapes)
with contextlib.closing(checkpoints.Checkpoints(workdir, keep=1)) as saves:
    saves.save(1, state, {})
    saves.end()
record = checkpoints.load_record(workdir, 1)
checkpoints.verify(record, checkpoints.restore(workdir, record, make_abstract_state("fsdp")))
"""


@pytest.mark.tools
def test_two_processes_store_one_copy_together(tmp_path):
    environment = job.environment(N) | {"PYTHONPATH": str(pathlib.Path(__file__).parents[3])}
    port = job.free_port()
    with ProcessGroup() as group:
        for process in range(2):
            group.start([sys.executable, "-c", TWO_PROCESSES, str(port), str(process), str(tmp_path)], env=environment)
        assert group.wait(grace=0, timeout=600)
    assert group.first_failures == {}
    record = checkpoints.load_record(tmp_path, 1)
    assert len(record.stored_once) == 2
    assert_same_bits(checkpoints.restore(tmp_path, record, make_abstract_state("simulated")), STATE)
