"""The low-rank mean against its equation in numpy, and what it must leave alone."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.costs import compiled, plan
from crossover_jax.costs.description import count_sent_bytes
from crossover_jax.costs.exact_means import low_rank_bytes, measurement_bytes, zero_check_bytes
from crossover_jax.costs.traced import wire_bytes

N, RANK, STEP = 6, 2, 3
IDLE = cj.mix_after(optax.set_to_zero(), cj.chain())
# Each shape with the order of its axes that makes it [matrices, rows, columns], and those three sizes.
LEAVES = {
    "matrix": ((24, 16), (0, 1), (1, 24, 16)),
    "convolution": ((3, 3, 2, 32), (3, 0, 1, 2), (1, 32, 18)),
    "attention": ((32, 2, 8), (0, 1, 2), (1, 32, 16)),
    "stacked first": ((3, 16, 24), (0, 2, 1), (3, 24, 16)),
    "stacked second": ((32, 3, 2, 8), (1, 0, 2, 3), (3, 32, 16)),
}
SHAPES = {name: shape for name, (shape, *_) in LEAVES.items()} | {"vector": (7,), "scalar": (), "empty": (0, 4)}


def draw(seed, shapes=SHAPES, n=N):
    rng = np.random.default_rng(seed)
    return {name: rng.standard_normal((n, *shape), np.float32) for name, shape in shapes.items()}


def apply(algorithm, grads, params, workers=N):
    def update(grads, params):
        return algorithm.update(grads, algorithm.init(params), params, STEP)[0]

    return jax.device_get(cj.per_worker(update, workers, donate=False)(grads, params))


def agree_in_numpy(x, g):
    """For `[workers, matrices, rows, columns]`. Returns the new weights and both bases."""
    omega = np.asarray(jax.random.normal(jax.random.fold_in(jax.random.key(0), STEP), (RANK, 32))).T

    def basis(g):
        y = g @ (g.swapaxes(2, 3) @ omega[: g.shape[2]])
        return np.linalg.qr((y / np.abs(y).max((2, 3), keepdims=True)).sum(0))[0]

    u, v, d = basis(g), basis(g.swapaxes(2, 3)), x.mean(0) - x
    along_u = u @ u.swapaxes(1, 2) @ d
    return x + along_u + (d - along_u) @ v @ v.swapaxes(1, 2), u, v


@pytest.fixture(scope="module")
def simulated():
    return apply(cj.with_low_rank_mean(IDLE, RANK), draw(0), draw(1))


@pytest.mark.parametrize("name", LEAVES)
def test_matrices_follow_the_equation_keep_their_mean_and_agree_along_the_bases(name, simulated):
    _, order, sizes = LEAVES[name]
    g, x, found = (
        t[name].transpose(0, *(1 + np.array(order))).reshape(N, *sizes) for t in (draw(0), draw(1), simulated)
    )
    expected, u, v = agree_in_numpy(x, g)
    np.testing.assert_allclose(found, expected, atol=0.01)  # the bases travel in float16
    np.testing.assert_allclose(found.mean(0), x.mean(0), atol=1e-6)
    assert max((u.swapaxes(1, 2) @ found).std(0).max(), (found @ v).std(0).max()) < 0.01


@pytest.mark.parametrize("name", ["vector", "scalar"])
def test_small_leaves_are_averaged_whole(name, simulated):
    x = draw(1)[name]
    np.testing.assert_allclose(simulated[name], np.broadcast_to(x.mean(0), x.shape), atol=1e-5)


@pytest.mark.parametrize("axis_type", [AxisType.Auto, AxisType.Explicit])
def test_sharded_workers_give_the_simulations_result_and_gather_no_weight(axis_type):
    shapes = {"rows": (256, 192), "stacked": (128, 3, 2, 64), "vector": (8,)}
    specs = {"rows": P("fsdp"), "stacked": P(None, None, None, "fsdp"), "vector": P()}
    grads, params, algorithm = draw(0, shapes, 3), draw(1, shapes, 3), cj.with_low_rank_mean(IDLE, RANK)
    mesh = Mesh(np.reshape(jax.devices()[:6], (3, 2)), ("worker", "fsdp"), axis_types=(axis_type,) * 2)
    step = cj.per_worker(lambda x, g: algorithm.update(g, algorithm.init(x), x, STEP)[0], mesh, out_specs=specs)
    placed = jax.device_put((params, grads), ({k: jax.NamedSharding(mesh, P("worker", *specs[k])) for k in specs},) * 2)
    program = step.lower(*placed).compile()
    found, expected = jax.device_get(program(*placed)), apply(algorithm, grads, params, 3)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=0.01), found, expected)
    traffic = compiled.traffic(program.as_text(), mesh, "worker")
    expected_bytes = 4 / 3 * sum(count(list(shapes.values()), RANK) for count in (low_rank_bytes, zero_check_bytes))
    assert sum(kind.bytes_per_worker for kind in traffic) == pytest.approx(expected_bytes, rel=0.01)
    if axis_type == AxisType.Auto:  # on Explicit axes, JAX 0.10 itself gathers what enters the workers' `shard_map`
        assert sum(kind.bytes_per_chip for kind in traffic) < params["rows"][0].nbytes / 2


@pytest.mark.parametrize("bad", [np.nan, np.inf, 1e30])
def test_one_workers_bad_gradient_harms_no_other(bad):
    shapes, algorithm = {"w": (24, 16), "b": (5,)}, cj.with_low_rank_mean(IDLE, RANK)
    params, grads, without = draw(1, shapes), draw(0, shapes), draw(0, shapes)
    grads["w"][2, 3, 4], without["w"][2] = bad, 0
    found = apply(algorithm, grads, params)
    np.testing.assert_allclose(found["w"].mean(0), params["w"].mean(0), atol=1e-6)
    assert found["w"].std(0).mean() < 0.95 * params["w"].std(0).mean()
    if not np.isfinite(bad):
        np.testing.assert_array_equal(found["w"], apply(algorithm, without, params)["w"])


@pytest.mark.parametrize("workers", [7, "mesh"])
def test_equal_leaves_and_those_without_a_gradient_keep_their_bits(workers):
    shapes = dict.fromkeys(["equal", "mask", "no gradient", "zero gradient", "not chosen"], (37, 19)) | {"bias": (9,)}
    params, grads = draw(1, shapes, 7), draw(0, shapes, 7)
    for name in ("equal", "mask", "bias"):
        params[name][:] = params[name][0]
    params["mask"][:, 0, 0], grads["no gradient"] = -np.inf, None
    grads["zero gradient"][:] = 0
    algorithm = cj.with_low_rank_mean(IDLE, RANK, leaves=lambda name: name != "not chosen")
    workers = cj.make_mesh(7, devices=jax.devices()[:7]) if workers == "mesh" else workers
    jax.tree.map(np.testing.assert_array_equal, apply(algorithm, grads, params, workers), params)


@pytest.mark.parametrize(
    ("shapes", "num_workers", "rank"),
    [
        ([(32, 4096, 14336), (128256, 4096), (32, 4096)], 32, 12),
        ([(1024, 1024)], 8, 4),
        ([(1024, 1024)], 7, 0),
        ([(64, 32), (32, 96), (32, 128), (32,)], 32, 3),
        ([(4096, 2)], 32, 0),
    ],
)
def test_the_default_sends_what_plan_counts_and_at_most_three_models(shapes, num_workers, rank):
    assert plan.default_rank(shapes, num_workers) == rank
    params = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]

    def count(tx):
        state = jax.eval_shape(tx.init, params)
        return wire_bytes(lambda *args: tx.update(*args, step=0), params, state, params, num_workers=num_workers)

    ring, size = 2 * (num_workers - 1) / num_workers, sum(map(math.prod, shapes))
    means = ring * (low_rank_bytes(shapes, rank) + measurement_bytes(shapes))
    grids_and_checksums = ring * 4 * num_workers * (2 * len(shapes) + 1)
    sent = count(cj.crossover_adamw(1e-3))
    assert sent == pytest.approx(size * (1 - num_workers % 2 / num_workers) + means + grids_and_checksums, rel=0.01)
    assert sent == pytest.approx(
        count_sent_bytes(plan.default_gossip(num_workers), size, shapes, optimizer="adamw"), rel=0.02
    )
    # The rank leaves room for Adam's projections. The sums of its moments are sent in any case.
    sums = 2 * (num_workers - 1) / num_workers * 4 * sum(map(sum, shapes))
    assert means - sums <= 2 * 65 / 64 * sum(map(math.prod, shapes))


def test_push_sum_and_a_negative_rank_are_refused():
    push_sum = cj.push_sum(optax.sgd(0.1), cj.topology.latin(4, 1), cj.whole(), cj.topology.shuffle(1, 1))
    with pytest.raises(ValueError, match="got push-sum"):
        cj.with_low_rank_mean(push_sum)
    with pytest.raises(ValueError, match="`rank` must be at least 0, got -1"):
        cj.with_low_rank_mean(IDLE, -1)


@pytest.mark.parametrize("how", ["strict promotion", "x64", "checked shard_map", "shared devices"])
def test_the_one_call_gives_the_same_steps_wherever_it_runs(how):
    tx, mesh = cj.crossover_adamw(0.1, rank=RANK, wire="float32"), cj.make_mesh(4, devices=jax.devices()[:4])
    shapes = {"w": (24, 16), "narrow": (16, 24), "complex": (9,)}
    params, grads = draw(1, shapes, 4), draw(0, shapes, 4)
    for tree in params, grads:
        tree.update(narrow=tree["narrow"].astype(jnp.bfloat16), complex=(1j * tree["complex"]).astype(np.complex64))

    def train(params, grads):
        updates, state = tx.update(grads, tx.init(params), params, step=0)
        return tx.update(grads, state, optax.apply_updates(params, updates), step=1)[0]

    def on_block(*trees):
        return jax.tree.map(lambda x: x[None], train(*jax.tree.map(lambda x: x[0], trees)))

    expected = jax.device_get(cj.per_worker(train, 4, donate=False)(params, grads))
    workers = cj.on_devices(4, devices=jax.devices()[:2]) if how == "shared devices" else 4
    step = cj.per_worker(train, workers, donate=False)
    if how == "checked shard_map":
        step = jax.jit(jax.shard_map(on_block, mesh=mesh, in_specs=P("worker"), out_specs=P("worker")))
    with jax.numpy_dtype_promotion("strict" if how == "strict promotion" else "standard"), jax.enable_x64(how == "x64"):
        found = jax.device_get(step(params, grads))
    for name in shapes:
        assert found[name].dtype == params[name].dtype
        np.testing.assert_allclose(found[name].astype(complex), expected[name].astype(complex), atol=0.03)
