"""The outer state has numpy's bits in any layout, and no program gathers a leaf or has large temporaries."""

import functools
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax.islands import Diloco
from crossover_jax.islands.outer import offload, segments
from crossover_jax.islands.outer.arithmetic import MIN_MAGNITUDE, Feedback, Write
from crossover_jax.islands.outer.ledger import Ledger
from crossover_jax.islands.outer.programs import Programs
from crossover_jax.islands.outer.replica import Mean, Restart
from crossover_jax.islands.outer.store import Store, Update
from tests.gpus import gpu_devices

LEAVES = [
    ((1, 4, 132, 66), P(None, None, "a", "b")),
    ((6, 1002), P(None, ("b", "a"))),
    ((6, 12), P("a", "b")),
    ((12,), P("b")),
    ((7,), P()),
    ((), P()),
    ((0, 3), P()),
]
SETTINGS = Diloco(every=3, learning_rate=0.7, momentum=0.9)


@pytest.fixture(autouse=True)
def small_cut(monkeypatch):
    """Eight parts, and two windows of the first leaf in a segment."""
    monkeypatch.setattr(segments, "SHORTEST_ROW", 1024)
    monkeypatch.setattr(segments, "LARGEST_WINDOW", 8192)
    monkeypatch.setattr(segments, "BUCKET_BYTES", 16384)
    monkeypatch.setattr("crossover_jax.exchange.changes.BUCKET_BYTES", 16384)
    segments.cached_segmentation.cache_clear()
    yield
    segments.cached_segmentation.cache_clear()


def leaves_of(seed):
    rng = np.random.default_rng(seed)
    leaves = [np.asarray(rng.standard_normal(shape), np.float32) for shape, _ in LEAVES]
    leaves[2] = leaves[2].astype(jnp.bfloat16)
    return leaves


def placed(leaves, layout):
    if layout == "one device":
        return list(map(jnp.asarray, leaves))
    kind = AxisType.Explicit if layout == "explicit" else AxisType.Auto
    mesh = Mesh(np.array(jax.devices()[:6])[::-1].reshape(2, 1, 3), ("a", "one", "b"), axis_types=(kind,) * 3)
    specs = [P() if layout == "replicated" else spec for _, spec in LEAVES]
    return [jax.device_put(leaf, NamedSharding(mesh, spec)) for leaf, spec in zip(leaves, specs, strict=True)]


def store_of(leaves, settings=SETTINGS):
    store = Store(segments.SegmentedParameters(leaves, settings, ""))
    store.begin(leaves)
    return store


def updated(store, leaves, segment, updates):
    store.enter(leaves)
    return store.update(leaves, store.plan(segment, updates), updates, donate=False)


def outer_step(store, leaves, segment, messages, write=Write(0.0, slow=1.0)):  # noqa: B008
    means = [Mean((0, 0), (1, 0), message, Ledger({}, {})) for message in messages]
    updates = {row: Update(write, means=[mean], feedback=Feedback.REPLACE) for row, mean in enumerate(means)}
    return updated(store, leaves, segment, updates)


def assert_equal_bits(leaves, expected):
    assert [np.asarray(leaf).tobytes() for leaf in leaves] == [np.asarray(leaf).tobytes() for leaf in expected]


@functools.cache
def trained(layout):
    store = store_of(placed(leaves_of(0), layout), Diloco(3, 1, 0.7, 0.9, offload=layout == "offloaded"))
    sent = []
    for step in range(6):
        leaves = given = placed(leaves_of(step + 1), layout)
        sent += [x.message for x in store.encode(leaves, step % 3, dict.fromkeys(range(8), 1.0))()]
        leaves = outer_step(store, leaves, step % 3, sent[-8:], Write(0.5, slow=1.0, sent=0.5))
    assert [leaf.sharding for leaf in leaves] == [leaf.sharding for leaf in given]
    assert all(map(np.any, sent))
    if layout == "offloaded":
        store.enter(leaves)
        assert not any(isinstance(x, jax.Array) for x in jax.tree.leaves(store._values._trees))
    return [*sent, *leaves, *store.leaves("slow"), *store.leaves("momentum"), store.checksums()]


@pytest.mark.parametrize("layout", ["sharded", "explicit", "replicated", "offloaded"])
def test_any_layout_has_the_messages_and_bits_of_one_device(layout):
    assert_equal_bits(trained(layout), trained("one device"))


def test_the_state_follows_parameters_into_another_layout_and_parts_go_between_layouts():
    first, second = placed(leaves_of(0), "one device"), placed(leaves_of(1), "sharded")
    moved, taker = store_of(first), store_of(second)
    moved.enter(second)
    assert_equal_bits(moved.leaves("slow"), [np.float32(leaf) for leaf in first])
    donor = store_of(first)
    for segment in range(3):
        bodies = [donor.copy(segment, donor.stripe_of(row))(row) for row in range(8)]
        updates = {row: Update(Write(0.0, slow=1.0), Restart(body, False)) for row, body in enumerate(bodies)}
        second = updated(taker, second, segment, updates)
    assert_equal_bits(second, first)
    assert taker.checksums() == moved.checksums() == donor.checksums()


def test_outer_steps_have_the_bits_of_numpy_until_the_momentum_has_decayed():
    """numpy keeps subnormal numbers, as GPUs do, and fuses nothing. XLA:CPU flushes them, and fuses."""

    def flushed(x):
        return np.where(np.abs(x) < MIN_MAGNITUDE, np.float32(0), x)

    def pinned(x):
        return (flushed(x).view(np.uint32) >> 1 << 1).view(np.float32)

    rng = np.random.default_rng(0)
    scales = np.float32(10) ** rng.integers(-36, 1, 1024).astype(np.float32)
    slow, momentum = flushed(scales * rng.standard_normal(1024, np.float32)), np.zeros(1024, np.float32)
    leaves = [jnp.concatenate([slow, slow])]
    store, rate, decay = store_of(leaves, Diloco(2, 1, 0.7, 0.6, wire=None)), np.float32(0.7), np.float32(0.6)
    for step in range(160):
        mean = scales * rng.standard_normal(1024, np.float32) * np.float32(step < 10)
        leaves = outer_step(store, leaves, 0, [mean.view(np.uint8)])
        momentum = flushed(pinned(decay * momentum) + pinned(mean))
        slow = flushed(slow - pinned(rate * flushed(pinned(decay * momentum) + pinned(mean))))
        assert np.asarray(leaves[0])[:1024].tobytes() == slow.tobytes()
    assert not momentum.any()
    assert not np.asarray(store.leaves("momentum")[0]).any()


@pytest.mark.parametrize(("free_bytes", "rests"), [(1e9, False), (1e3, True)])
def test_the_state_stays_off_devices_that_the_first_steps_have_filled(free_bytes, rests, monkeypatch, caplog):
    monkeypatch.setattr(offload, "_free_bytes", lambda: [free_bytes])
    leaves = placed(leaves_of(0), "one device")
    store, is_on_devices = store_of(leaves), []
    for _ in range(offload.OBSERVED_STEPS + 1):
        is_on_devices.append(any(isinstance(x, jax.Array) for x in jax.tree.leaves(store._values._trees)))
        store.enter(leaves)
    assert is_on_devices == [False] * offload.OBSERVED_STEPS + [not rests]
    assert ("rests in the host's memory" in caplog.text) == rests
    assert_equal_bits(store.leaves("slow"), [np.float32(leaf) for leaf in leaves])


def llama(devices, layers, width, mlp):
    """As the trainer lays it out under FSDP."""
    mesh = Mesh(np.array(devices)[None], ("worker", "fsdp"))
    by_rows, by_columns = P("worker", None, "fsdp"), P("worker", None, None, "fsdp")
    leaves = [
        *[((1, layers, mlp, width), by_columns)] * 2,
        ((1, layers, width, mlp), by_rows),
        ((1, layers, width, width), by_rows),
        ((1, layers, width, width), by_columns),
        *[((1, layers, 1024, width), by_columns)] * 2,
        *[((1, layers, width), P("worker"))] * 2,
        *[((1, 128256, width), by_rows)] * 2,
        ((1, width), P("worker")),
    ]
    return [jax.ShapeDtypeStruct(shape, np.float32, sharding=NamedSharding(mesh, spec)) for shape, spec in leaves]


def traced(leaves):
    parameters = segments.SegmentedParameters(leaves, Diloco(), "")
    return Programs(parameters.segmentation, Diloco(), tuple(parameters.shardings)).traced(leaves, donate=True)


@pytest.mark.gpus
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    ("topology", "sizes", "state_gib"),
    [("h100:1x8", (32, 4096, 14336), 8), pytest.param("h100:4x8", (80, 8192, 28672), 17, marks=pytest.mark.slow)],
)
def test_no_program_for_llama_gathers_a_leaf_or_needs_a_gib(topology, sizes, state_gib, monkeypatch):
    monkeypatch.undo()
    programs = traced(llama(gpu_devices(topology), *sizes))
    for name, program in programs.items():
        compiled = program.lower().compile()
        memory, text = compiled.memory_analysis(), compiled.as_text()
        assert memory.temp_size_in_bytes < 2**30
        assert name in ("read", "write") or not re.search(r"all-(gather|reduce|to-all)|reduce-scatter|permute", text)
        for shape in re.findall(r"\[([\d,]+)\]\S* all-gather(?:-done)?\(", text):
            assert math.prod(map(int, shape.split(","))) <= 2 * segments.LARGEST_WINDOW
        if name == "begin":
            assert 20 * memory.output_size_in_bytes < state_gib * 2**30


def test_the_programs_lower_for_tpus(monkeypatch):
    monkeypatch.undo()
    for name, program in traced(llama(jax.devices()[:8], 32, 4096, 14336)[2:]).items():
        text = program.lower(lowering_platforms=("tpu",)).as_text()
        assert ("all_gather" in text) == (name == "write")
