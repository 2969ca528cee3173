"""A segment of sharded parameters is that of the same parameters on one device, and no device gathers a leaf."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax.islands import Diloco
from crossover_jax.islands.outer import segments

LEAVES = [
    ((1, 4, 128, 64), P(None, None, "a", "b")),
    ((524, 128), P(("a", "b"))),
    ((300, 8), P(None, ("b", "a"))),
    ((6, 10), P("a", "b")),
    ((12,), P("b")),
    ((7,), P()),
    ((), P()),
]


def mesh_of(axis_type):
    return jax.make_mesh((2, 2), ("a", "b"), axis_types=(axis_type,) * 2, devices=jax.devices()[:4])


@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
def test_sharded_leaves_are_read_and_written_as_on_one_device(axis_type):
    rng, mesh = np.random.default_rng(0), mesh_of(axis_type)
    plain = [rng.standard_normal(shape).astype(np.float32) for shape, _ in LEAVES]
    plain[3] = plain[3].astype(jnp.bfloat16)
    sharded = [jax.device_put(leaf, NamedSharding(mesh, spec)) for leaf, (_, spec) in zip(plain, LEAVES, strict=True)]
    on_one, on_mesh = (segments.SegmentedParameters(like, Diloco(every=3), "") for like in (plain, sharded))
    assert on_one.layout.fingerprint == on_mesh.layout.fingerprint
    assert on_one.codec.num_owners == 4
    keep = np.array([0.0, 1.0, 0.0, 0.5], np.float32)
    for number in range(3):
        rows = on_one.read(plain, number)
        jax.tree.map(np.testing.assert_array_equal, on_mesh.read(sharded, number), rows)
        offset = [(np.array([2.0, 0.0, 2.0, 1.5])[:, None] * array).astype(array.dtype) for array in rows]
        expected = on_one.write(plain, number, keep, offset, donate=False)
        written = on_mesh.write(sharded, number, keep, offset, donate=False)
        jax.tree.map(np.testing.assert_array_equal, written, expected)
        assert [leaf.sharding for leaf in written] == [leaf.sharding for leaf in sharded]
        doubled = sum(int((np.asarray(new) != old).sum()) for new, old in zip(expected, plain, strict=True))
        assert doubled == pytest.approx(sum(leaf.size for leaf in plain) / 3 * 3 / 4, rel=0.02)


def test_a_stack_of_layers_under_fsdp_is_not_gathered():
    sharding = NamedSharding(mesh_of(AxisType.Auto), P(None, ("a", "b")))
    leaf = jax.ShapeDtypeStruct((32, 512, 256), np.float32, sharding=sharding)
    parameters = segments.SegmentedParameters([leaf], Diloco(), "")
    codec, number = parameters.codec, np.int32(0)
    read = segments._reader(codec, 20, (sharding,), None).lower([leaf], number)
    keep = np.ones(codec.num_owners, np.float32)
    write = segments._writer(codec, 20, (sharding,), True).lower([leaf], number, keep, parameters.zeros())
    for program in read, write:
        assert program.compile().memory_analysis().temp_size_in_bytes < 4 * leaf.size / 4
