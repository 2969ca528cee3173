"""Boxes of sharded leaves: numpy's bits in any layout, and no program that gathers a leaf."""

import contextlib
import math
import pathlib
import re
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import by_size
from crossover_jax.islands.gossip import coding, reference
from crossover_jax.islands.gossip.ledger import Arrival
from crossover_jax.islands.gossip.payload import Payload
from crossover_jax.islands.transfer import boxes
from crossover_jax.islands.transfer.boxes import Box
from crossover_jax.islands.transfer.state import Pieces
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.gpus import gpu_devices
from tests.islands.test_state import travelled

SHAPE = (3, 12, 18)
SPECS = {
    "rows": P(None, "x"),
    "columns": P(None, None, "y"),
    "both": P("one", "y", "x"),
    "two axes": P(None, ("y", "one", "x")),
    "layers": P("y"),
    "whole": P(),
}
DTYPES = ["float32", "bfloat16", "float8_e4m3fn", "int8", "uint16", "uint32", "bool", "complex64"]


def sharding(spec, kind=AxisType.Auto):
    devices = np.array(jax.devices()[:6])[::-1].reshape(1, 2, 3)
    return NamedSharding(Mesh(devices, ("one", "x", "y"), axis_types=(kind,) * 3), spec)


def any_bits(dtype, seed):
    """Among floats are −0 and subnormal numbers, which a sum would change. A state has no NaN."""
    dtype, rng = jnp.dtype(dtype), np.random.default_rng(seed)
    values = rng.integers(0, 2 if dtype == np.bool_ else 256, (*SHAPE, dtype.itemsize), np.uint8).view(dtype)[..., 0]
    if jnp.issubdtype(dtype, jnp.inexact):
        with np.errstate(invalid="ignore"):
            values[np.isnan(values)] = 1
        values[..., 5], values[..., 6] = -0.0, jnp.finfo(dtype).smallest_subnormal
    return values


@pytest.mark.each_value_once
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("layout", SPECS)
def test_a_box_is_read_and_written_as_by_numpy(layout, dtype, kind):
    expected, other = any_bits(dtype, 0), any_bits(dtype, 1)
    leaf = jax.device_put(expected.copy(), sharding(SPECS[layout], kind))
    for shape in (1, 5, 17), (2, 1, 4):  # wider and narrower than a shard
        for start in list(np.ndindex(*np.subtract(SHAPE, shape) + 1))[::-5]:
            box = Box(0, start, shape)
            assert np.asarray(boxes.read_box(leaf, box)).tobytes() == expected[box.slices].tobytes()
            leaf, expected[box.slices] = boxes.write_box(leaf, box, other[box.slices]), other[box.slices]
            assert np.asarray(leaf).tobytes() == expected.tobytes()
            other = np.roll(other, 1)
    assert leaf.sharding == sharding(SPECS[layout], kind)


@pytest.mark.parametrize("has_other_mesh", [False, True])
def test_a_sharded_state_with_keys_arrives_in_another_layout(has_other_mesh, monkeypatch):
    monkeypatch.setattr(boxes, "LARGEST_MESSAGE", 20)

    def state(seed, spec):
        keys = jax.random.split(jax.random.key(seed), (6, 6))
        return jax.device_put({"keys": keys, "w": any_bits("float32", seed)[0]}, sharding(spec))

    theirs, own = state(0, P("x", "y")), state(1, P("y"))
    other_mesh = Mesh(sharding(P()).mesh.devices.ravel(), "data")
    with jax.set_mesh(other_mesh) if has_other_mesh else contextlib.nullcontext():
        taken = travelled(theirs, own)
    np.testing.assert_array_equal(jax.random.key_data(taken["keys"]), jax.random.key_data(theirs["keys"]))
    assert np.asarray(taken["w"]).tobytes() == np.asarray(theirs["w"]).tobytes()
    assert all(leaf.sharding.is_equivalent_to(sharding(P("y")), 2) for leaf in taken.values())


@pytest.mark.parametrize(
    ("layout", "dtype", "wire", "kind", "largest"),
    [
        ("rows", "float32", "int8", AxisType.Auto, 100),
        ("both", "bfloat16", None, AxisType.Explicit, 100),
        ("two axes", "float32", None, AxisType.Auto, 500),  # a small model
    ],
)
def test_sharded_parameters_gossip_the_bits_of_whole_ones(layout, dtype, wire, kind, largest, monkeypatch):
    monkeypatch.setattr(boxes, "LARGEST_MESSAGE", largest)
    x, y, begun = np.random.default_rng(0).standard_normal((3, *SHAPE)).astype(jnp.dtype(dtype))

    def exchanged(place, place_reference):
        payload = Payload([place(x)], by_size(2, align=1), wire, [place_reference(begun)])
        mine, theirs = (jax.device_get(payload.pack([place(leaf)])) for leaf in (x, y))
        arrivals = [Arrival(k, *sides) for k, sides in enumerate(zip(mine, theirs, strict=True))]
        return payload.layout.fingerprint, mine, jax.device_get(payload.add([place(x)], arrivals)[0])

    found = exchanged(
        *(lambda x, name=name: jax.device_put(x, sharding(SPECS[name], kind)) for name in (layout, "layers"))
    )
    jax.tree.map(np.testing.assert_array_equal, found, exchanged(jnp.asarray, jnp.asarray))
    np.testing.assert_allclose(np.float32(found[2][0]), (np.float32(x) + np.float32(y)) / 2, atol=0.04)


def llama(devices, layers, width, mlp):
    """One leaf of each layout that the trainer gives Llama: stacks by rows and by columns, and the embedding."""
    mesh = Mesh(np.array(devices)[None], ("worker", "fsdp"))
    leaves = {
        "down": ((1, layers, width, mlp), P("worker", None, "fsdp")),
        "up": ((1, layers, mlp, width), P("worker", None, None, "fsdp")),
        "table": ((1, 128256, width), P("worker", None, "fsdp")),
    }
    return {
        name: jax.ShapeDtypeStruct(shape, np.float32, sharding=NamedSharding(mesh, spec))
        for name, (shape, spec) in leaves.items()
    }


def programs(leaf, rows):
    """All that a join, gossip and the end run on this leaf, traced. Several hosts have a row for each device."""
    box = Pieces([leaf]).boxes[0][0]
    yield boxes.reader.trace(leaf, box.start, box.shape, leaf.sharding)
    yield boxes.writer(leaf.sharding).trace(leaf, box.start, jax.ShapeDtypeStruct(box.shape, leaf.dtype))
    vector = Payload([leaf], by_size(8), "int8").vectors[0][0]._replace(rows=rows)
    along = NamedSharding(leaf.sharding.mesh, P("fsdp")) if rows > 1 else None
    program, shardings = ((vector,),), (leaf.sharding,)
    yield coding.packer(program, shardings, shardings, along).trace([leaf], [leaf], box.start)
    by_row = (rows,) if rows > 1 else ()
    bits = [(jax.ShapeDtypeStruct((*by_row, *vector.bits.shape), vector.bits.dtype, sharding=along),)]
    fractions = jax.ShapeDtypeStruct((*by_row, 1), np.float32, sharding=along)
    yield coding.adder(program, shardings, True).trace([leaf], bits, bits, fractions, box.start)
    yield reference._leaf_max_magnitude.trace(leaf)
    yield reference._checksum.trace(leaf)


@pytest.mark.gpus
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    ("topology", "sizes", "name"),
    [
        pytest.param(topology, sizes, name, marks=() if (topology, name) == ("h100:1x8", "down") else pytest.mark.slow)
        for topology, sizes in [("h100:1x8", (32, 4096, 14336)), ("h100:4x8", (80, 8192, 28672))]
        for name in ("down", "up", "table")
    ],
)
def test_no_program_for_llama_gathers_or_copies_a_leaf(topology, sizes, name):
    devices = gpu_devices(topology)
    for traced in programs(llama(devices, *sizes)[name], rows=len(devices) if len(devices) > 8 else 1):
        compiled = traced.lower().compile()
        memory = compiled.memory_analysis()
        assert memory.temp_size_in_bytes + memory.output_size_in_bytes - memory.alias_size_in_bytes < 1 << 26
        for shape in re.findall(r"\[([\d,]+)\]\S* all-gather(?:-done)?\(", compiled.as_text()):
            assert math.prod(map(int, shape.split(","))) <= 2 * boxes.LARGEST_MESSAGE


@pytest.mark.parametrize("rows", [1, 8])
def test_the_programs_lower_for_tpus_without_a_gather_of_elements(rows):
    for traced in programs(llama(jax.devices()[:8], 32, 4096, 14336)["down"], rows):
        assert not re.search(r"stablehlo\.(gather|scatter)", traced.lower(lowering_platforms=("tpu",)).as_text())


TWO_HOSTS = """
import sys, jax, numpy as np
from crossover_jax.islands.transfer import boxes, state
from crossover_jax.islands.transfer.hosts import Hosts
boxes.LARGEST_MESSAGE = 20
jax.distributed.initialize(f"127.0.0.1:{sys.argv[1]}", 2, int(sys.argv[2]), cluster_detection_method="deactivate")
mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (2, 2)), ("x", "y"))
values = [np.arange(n * 6, dtype=t).reshape(n, 6) for n, t in [(10, "f4"), (8, "bfloat16"), (2, "i4"), (0, "f4")]]
places = [jax.NamedSharding(mesh, spec) for spec in (jax.P("x", "y"), jax.P(None, "x"), jax.P("x"), jax.P())]
tree = [jax.make_array_from_callback(x.shape, place, x.__getitem__) for x, place in zip(values, places)]
hosts, like = Hosts(tree), state.Pieces([*tree, 0])
replicated = hosts._replicated
hosts._replicated = lambda x: replicated(x) if x.size <= 20 else sys.exit("a leaf is gathered")
jax.tree.map(np.testing.assert_array_equal, hosts.copy_to_host(tree), values)
negated = [*(-x for x in values), 1 << 70] if hosts.is_first else None
*taken, count = like.placed(state.broadcast_leaves(hosts, like, negated))
assert [x.sharding for x in taken] == places and count == 1 << 70
jax.tree.map(np.testing.assert_array_equal, hosts.copy_to_host(taken), [-x for x in values])
batch, receiver = state.Pieces([*values, 0]).batch(0, 1 << 20, list), state.Receiver(like)
receiver.begin(batch.description)
for number, piece in enumerate(batch.pieces):
    receiver.take(number, bytearray().join((2 * x).tobytes() for x in piece))
assert sum(x.size for x in receiver.values[1]._shards.values()) == values[1].size // 2
jax.tree.map(
    np.testing.assert_array_equal, hosts.copy_to_host(like.placed(receiver.values)[:-1]), [2 * x for x in values]
)
"""


@pytest.mark.tools
def test_two_hosts_copy_leaves_box_by_box_and_get_what_the_first_has_received():
    environment = job.environment(2) | {"PYTHONPATH": str(pathlib.Path(__file__).parents[2])}
    port = job.free_port()
    with ProcessGroup() as group:
        for process in range(2):
            group.start([sys.executable, "-c", TWO_HOSTS, str(port), str(process)], env=environment)
        assert group.wait(grace=0, timeout=600)
    assert group.first_failures == {}
