"""Lowered for TPUs, the advised exchanges send few messages, whose shapes need no padding."""

import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax._src.pallas import einshape
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends import tpus
from crossover_jax.costs import plan

SGD = optax.sgd(0.1)
SHAPES = {"embedding": (32_001, 1024), "kernel": (1024, 4096), "head": (1024, 10), "bias": (10,)}
DTYPES = {"ui8": "uint8", "ui16": "uint16", "i8": "int8", "f16": "float16", "f32": "float32"}
COLLECTIVE = re.compile(
    r'"stablehlo\.(collective_permute|all_to_all|all_gather|all_reduce)".*?[}>)] : \(([^)]*)\) -> ([^\n]*)', re.DOTALL
)
ADVISED = {
    "overlapped": lambda n: cj.crossover_adamw(1e-3),
    "stream": lambda n: cj.crossover_adamw(1e-3, stream=4),
    "blocking": lambda n: cj.with_crossover(SGD, overlap=False),
    "all pairs": lambda n: cj.with_crossover(SGD, all_pairs=True),  # as a run from GPUs resumes
    "int4 in parts": lambda n: cj.as_optax(cj.crossover_sgd(SGD, n, wire="int4", stream=4, overlap=True)),
    "allreduce": lambda n: cj.as_optax(cj.allreduce_sgd(SGD, wire="bfloat16")),
    "allreduce in int8": lambda n: cj.as_optax(cj.allreduce_sgd(SGD, wire="int8")),
    "diloco": lambda n: cj.as_optax(cj.diloco(SGD)),
    "streamed diloco": lambda n: cj.as_optax(cj.diloco(SGD, stream=True)),
}


def tpu_mesh(num_workers):
    device = AbstractDevice(device_kind="TPU v6 lite", num_cores=1, platform="tpu")
    return AbstractMesh((num_workers,), ("worker",), (AxisType.Auto,), abstract_device=device)


def lower_messages(tx, num_workers):
    """Return the operation and the types of each collective, in a step that a user has mapped over TPUs."""
    mesh = tpu_mesh(num_workers)

    def step(*arguments):
        params, state = jax.tree.map(lambda x: x[0], arguments)
        return jax.tree.map(lambda x: x[None], tx.update(params, state, params))

    def stack(x):
        return jax.ShapeDtypeStruct((num_workers, *x.shape), x.dtype, sharding=NamedSharding(mesh, P("worker")))

    params = {name: jax.ShapeDtypeStruct(shape, "float32") for name, shape in SHAPES.items()}
    mapped = jax.shard_map(step, mesh=mesh, in_specs=P("worker"), out_specs=P("worker"), check_vma=False)
    return find_messages(jax.jit(mapped).trace(*jax.tree.map(stack, (params, jax.eval_shape(tx.init, params)))))


def find_messages(traced):
    text = traced.lower(lowering_platforms=("tpu",)).as_text()
    return [(name, re.findall(r"tensor<(.*?)>", sent + received)) for name, sent, received in COLLECTIVE.findall(text)]


def count_padding(tensor):
    """Return the elements of a type such as "1x1000xui8", and those that JAX's rule of tiles adds to them."""
    *shape, dtype = tensor.split("x")
    shape = tuple(map(int, shape)) or (1,)
    with jax.sharding.use_abstract_mesh(tpu_mesh(1)):
        tile = einshape.tpu_info.infer_tiling(jax.core.ShapedArray(shape, jnp.dtype(DTYPES[dtype])))
    return math.prod(shape), math.prod(size + -size % t for size, t in zip(shape, tile, strict=True)) - math.prod(shape)


def assert_little_padding(messages):
    """All-reduces carry only counters, the small exact means, and in a conditional the repair of shared state."""
    sizes = {tensor: count_padding(tensor) for name, tensors in messages for tensor in tensors if name != "all_reduce"}
    assert max(size for size, _ in sizes.values()) > 50_000
    padded = [tensor for tensor, (size, padding) in sizes.items() if padding > size / 100]
    assert [tensor for tensor in padded if tensor.count("x") > 1] == []  # a short vector must fill up its last tile


def test_a_row_of_bytes_takes_four_times_its_size():
    assert count_padding("1x1024xui8") == (1024, 3072)


@pytest.mark.parametrize("name", ADVISED)
@pytest.mark.parametrize("num_workers", [3, *(pytest.param(n, marks=pytest.mark.slow) for n in (2, 8, 12))])
def test_no_message_needs_a_percent_of_padding(name, num_workers):
    assert_little_padding(lower_messages(ADVISED[name](num_workers), num_workers))


def test_workers_that_share_devices_send_no_padding_either():
    workers = cj.on_devices(4, devices=jax.devices()[:2])
    step = cj.per_worker(lambda x: cj.crossover(4, wire="int8")(x, 0), workers)
    assert_little_padding(find_messages(step.trace(cj.abstract_copies(jnp.zeros(1 << 20), workers))))


@pytest.mark.parametrize(("num_workers", "permutes"), [(8, 3), (128, 7)])
def test_an_overlapped_exchange_has_a_permute_for_each_hop_and_peer(num_workers, permutes):
    """Libtpu overlaps a limited number of transfers, which MaxText raises to 100."""
    messages = lower_messages(cj.crossover_adamw(1e-3), num_workers)
    assert [name for name, tensors in messages if "x" in tensors[0]] == [
        *["collective_permute"] * permutes,
        "all_reduce",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("megabits", [3000, 1000, 300, 100])
def test_no_advice_for_128_workers_has_more_than_25_permutes(megabits):
    advice = plan.recommend(1e8, 128, compute=1.0, link=plan.Link(megabits * 1e6 / 8, 1e-5))
    assert len(lower_messages(cj.as_optax(cj.advised(SGD, advice)), 128)) <= 25


def test_one_argument_gives_any_device_the_peers_of_another(monkeypatch):
    def run(workers, **options):
        tx = cj.with_crossover(SGD, **options)

        def step(state, grads):
            updates, opt_state = tx.update(grads, state[1], state[0])
            return state[0] + updates, opt_state

        x, grads = jnp.zeros(300), np.random.default_rng(0).normal(size=(4, 300)).astype(np.float32)
        state, step = cj.copies((x, tx.init(x)), workers), cj.per_worker(step, workers)
        return np.asarray(step(step(state, grads), grads)[0])

    like_gpus, like_tpus = run(4), run(4, all_pairs=False)
    assert abs(like_gpus - like_tpus).max() > 0.01
    monkeypatch.setattr(tpus, "are_in_use", lambda: True)
    mesh = cj.make_mesh(4, devices=jax.devices()[:4])
    np.testing.assert_allclose(run(mesh), like_tpus, atol=1e-6)
    np.testing.assert_allclose(run(mesh, all_pairs=True), like_gpus, atol=1e-6)


def test_all_pairs_is_refused_without_overlap():
    with pytest.raises(ValueError, match="`all_pairs=True` cannot be combined with `overlap=False`"):
        cj.crossover_adamw(1e-3, overlap=False, all_pairs=True)


def test_a_gather_that_is_padded_for_tpus_gives_the_same_values(monkeypatch):
    monkeypatch.setattr(tpus, "are_in_use", lambda: True)
    x, mesh = np.arange(30.0, dtype=np.float32).reshape(3, 2, 5), cj.make_mesh(3, devices=jax.devices()[:3])
    step = cj.per_worker(lambda x: tpus.all_gather(x, "worker"), mesh, donate=False)
    np.testing.assert_array_equal(step(x), np.stack([x] * 3))
    assert find_messages(step.trace(x)) == [("all_gather", ["1024xf32", "3072xf32"])]
