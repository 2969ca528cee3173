import os
import subprocess
import sys

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.trainer.launch.job import free_port

MESH = cj.make_mesh(8, devices=jax.devices()[:8])
WITH_INNER = cj.make_mesh(4, {"device": 2}, devices=jax.devices()[:8])


@pytest.mark.parametrize("where", [MESH, WITH_INNER, 8])
def test_copies_mean_and_worker_undo_each_other(where):
    n = where if isinstance(where, int) else where.shape["worker"]
    tree = {"w": jnp.arange(6.0).reshape(2, 3), "key": jax.random.key(1), "count": 3}
    stacked = cj.copies(tree, where)
    assert stacked["w"].shape == (n, 2, 3)
    cj.check_copies(stacked)
    np.testing.assert_array_equal(cj.one_worker(stacked, n - 1)["w"], tree["w"])
    np.testing.assert_array_equal(cj.mean_over_workers({"w": stacked["w"]})["w"], tree["w"])
    assert cj.one_worker(stacked, 0)["count"] == 3
    if not isinstance(where, int):
        assert stacked["w"].sharding == NamedSharding(where, P("worker"))


@pytest.mark.parametrize("n", [3, 7, 8, 100])
def test_the_mean_of_equal_values_keeps_their_bits_beside_others(n):
    rng = np.random.default_rng(0)
    frozen = np.float32([*rng.normal(size=500) * 10.0 ** rng.integers(-20, 20, 500), -np.inf, 0])
    trained = rng.standard_normal((n, 50), np.float32)
    mean = cj.mean_over_workers(np.hstack([np.tile(frozen, (n, 1)), trained]))
    np.testing.assert_array_equal(mean[:502], frozen)
    np.testing.assert_allclose(mean[502:], trained.mean(0), atol=1e-6)


def test_the_mean_keeps_the_bits_of_a_frozen_leaf_on_a_mesh():
    frozen, trained = np.random.default_rng(0).standard_normal((2, 7, 500), np.float32)
    where = jax.NamedSharding(cj.make_mesh(7, devices=jax.devices()[:7]), jax.P("worker"))
    mean = cj.mean_over_workers(jax.device_put([np.tile(frozen[0], (7, 1)), trained], where))
    np.testing.assert_array_equal(mean[0], frozen[0])
    np.testing.assert_allclose(mean[1], trained.mean(0), atol=1e-6)


def test_mean_averages_bfloat16_in_float32_and_keeps_the_first_workers_counters():
    x = jnp.concatenate([jnp.full(1, 256.0), jnp.full(7, 1.0)]).astype(jnp.bfloat16)
    tree = {"x": x, "count": jnp.arange(8)}
    assert cj.mean_over_workers(tree)["x"] == jnp.asarray(
        263 / 8, jnp.bfloat16
    )  # summed in bfloat16 it would stay 256 / 8
    assert cj.mean_over_workers(tree)["count"] == 0


@pytest.mark.parametrize("where", [MESH, 8])
def test_a_step_sees_one_workers_values_and_replicated_arguments_whole(where):
    def step(x, scale):
        assert x.shape == (3,)
        assert scale.shape == (3,)
        return x * scale + jax.lax.axis_index("worker"), {"sum": x.sum()}

    x = jnp.arange(24.0).reshape(8, 3)
    x = x if where == 8 else jax.device_put(x, NamedSharding(MESH, P("worker")))
    y, metrics = cj.per_worker(step, where, replicated=(1,), donate=False)(x, jnp.array([1.0, 2.0, 3.0]))
    np.testing.assert_allclose(y, np.asarray(x) * [1, 2, 3] + np.arange(8)[:, None])
    np.testing.assert_allclose(metrics["sum"], np.asarray(x).sum(1))


def test_a_worker_of_two_devices_shares_its_batch_between_them():
    """The compiler handles data parallelism inside a worker: the same numbers as with one device per worker."""

    def step(w, x):
        return w - 0.1 * jax.grad(lambda w: ((x @ w) ** 2).mean())(w)

    rng = np.random.default_rng(0)
    w, x = rng.normal(size=(4, 5)).astype(np.float32), rng.normal(size=(4, 6, 5)).astype(np.float32)
    spread = NamedSharding(WITH_INNER, P("worker", "device"))
    on_mesh = cj.per_worker(step, WITH_INNER)
    w_mesh = jax.device_put(w, NamedSharding(WITH_INNER, P("worker")))
    for _ in range(3):
        w_mesh = on_mesh(w_mesh, jax.device_put(x, spread))
        w = np.stack([np.asarray(step(w[i], x[i])) for i in range(4)])
    np.testing.assert_allclose(w_mesh, w, rtol=1e-5)
    assert on_mesh._cache_size() == 1


@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])  # `jax.make_mesh` makes Explicit ones
def test_devices_of_a_worker_share_the_batch_that_the_step_splits(kind):
    """Devices compute with a quarter of the examples; with half, if the second axis cannot share; or with all."""

    def step(w, x):
        def loss(w):  # with Explicit axes, JAX refuses to look up what devices share
            return (jnp.tanh(x @ w) ** 2).mean() + w[(x[:, 0] > 0).astype(int)].mean()

        return cj.crossover(2)(w - 0.1 * jax.grad(loss)(w), 0)

    mesh = jax.make_mesh((2, 2, 2), ("worker", "data", "fsdp"), axis_types=(kind,) * 3, devices=jax.devices()[:8])
    x = np.random.default_rng(0).normal(size=(64, 32, 16)).astype(np.float32)
    w, flops = cj.copies(jnp.ones((16, 4)) / 9, mesh), {}
    for size in (64, 12, 14):
        on_mesh = cj.per_worker(step, mesh, split="x", donate=False)
        simulated = cj.per_worker(step, 2, split="x", donate=False)
        np.testing.assert_allclose(on_mesh(w, x[:size]), simulated(np.asarray(w), x[:size]), rtol=1e-5)
        flops[size] = on_mesh.lower(w, x[:size]).compile().cost_analysis()["flops"] / size
    assert flops[64] < 0.3 * flops[14]
    assert 0.4 * flops[14] < flops[12] < 0.6 * flops[14]


def test_types_that_name_the_axes_inside_a_worker_are_kept():
    mesh, seen = jax.make_mesh((4, 2), ("worker", "data"), devices=jax.devices()[:8]), []

    def step(w, x):
        seen.append(jax.typeof(w).sharding.spec)
        return w

    def sees_a_shared_batch(w, x):
        assert jax.typeof(x).sharding.spec == P("data", None)
        return w

    w = cj.copies(jnp.ones(6), mesh, specs=P("data"))
    shared = cj.split(np.ones((8, 3)), mesh, P("data"))
    cj.per_worker(sees_a_shared_batch, mesh, out_specs=P("data"), donate=False)(w, shared)
    cj.per_worker(step, mesh, split="x", out_specs=P("data"))(w, np.ones((8, 3)))
    cj.per_worker(lambda w: step(jax.sharding.reshard(w, P("data")), None), mesh, donate=False)(np.ones((4, 6)))
    assert seen == [P("data")] * 2


def test_a_long_sequence_stays_sharded_where_the_devices_cannot_share_examples():
    mesh = cj.make_mesh(2, {"seq": 4}, devices=jax.devices()[:8])
    step = cj.per_worker(lambda w, x: w + jnp.tanh(x @ w).mean(), mesh, split="x", donate=False)
    w, x = cj.copies(jnp.ones((64, 64)), mesh), np.ones((2, 512, 64), np.float32)  # one sequence per worker
    whole, sharded = (
        step.lower(w, jax.device_put(x, NamedSharding(mesh, spec))).compile().cost_analysis()["flops"]
        for spec in (P("worker"), P("worker", "seq"))
    )
    assert sharded < 0.3 * whole


PROCESS = """
import sys, jax, jax.numpy as jnp, numpy as np
jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]))
import crossover_jax as cj
one = jax.device_put(jnp.arange(3.0), jax.local_devices()[0])
tree = {"key": jax.random.key(7), "old": jax.random.PRNGKey(3), "committed": one, "number": 3, "numpy": np.ones(2)}
copied_in_jit = jax.jit(lambda key: cj.copies({"w": jax.random.normal(key, (3,))}, cj.make_mesh(2)))(jax.random.key(0))
assert cj.split(jnp.full((4, 3), jnp.nan), cj.make_mesh(2)).shape == (2, 2, 3)  # not compared between processes
bits = lambda x: jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x
for found, expected in zip(*(jax.tree.leaves(cj.copies(tree, workers)) for workers in (cj.make_mesh(2), 2))):
    (part,) = bits(found).addressable_shards
    np.testing.assert_array_equal(part.data, bits(expected)[part.index])
"""


def test_two_processes_copy_keys_and_arrays_of_one_device_as_one_process_does():
    address, env = f"127.0.0.1:{free_port()}", os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    both = [subprocess.Popen([sys.executable, "-c", PROCESS, address, str(i)], env=env) for i in range(2)]
    assert [process.wait(timeout=100) for process in both] == [0, 0]


@pytest.mark.parametrize("where", [MESH, 8], ids=["mesh", "simulated"])
def test_models_of_equinox_are_arguments_of_every_kind(where):
    """A teacher, the average of all copies, copies with another flag, and a static module. The oracle calls them."""
    first, last = jax.random.split(jax.random.key(0))
    net = eqx.nn.Sequential([eqx.nn.MLP(3, 4, 8, depth=1, key=first), eqx.nn.Dropout(0.5)])
    teacher, x = eqx.nn.MLP(3, 4, 8, depth=1, key=last), jnp.ones((16, 3))

    def distance(net, teacher, x):
        return ((jax.vmap(net)(x) - jax.vmap(teacher)(x)) ** 2).mean()

    state = eqx.nn.inference_mode(cj.copies(net, where))
    average = cj.mean_over_workers(state)
    expected = distance(average, teacher, x)
    each = cj.per_worker(distance, where, replicated="teacher", split="x", donate=False)
    of_average = cj.per_worker(distance, where, replicated=["net", "teacher"], split="x")
    for found in (each(state, teacher, x), each(state, x=x, teacher=teacher), of_average(average, teacher, x)):
        np.testing.assert_allclose(found, jnp.full(8, expected), rtol=1e-5)
    assert each.lower(state, teacher, x).compile().cost_analysis()["flops"] > 0
    assert isinstance(each, jax.stages.Wrapped)
    with pytest.raises(ValueError, match=r"must have a leading axis of 8 workers, got shape .* with `copies`"):
        each(eqx.nn.MLP(3, 4, 9, depth=1, key=last), teacher, x)
    double = cj.per_worker(lambda x, dropout: x * dropout.p, where, static="dropout", donate=False)
    assert double(jnp.ones(8), eqx.nn.Dropout(2)).tolist() == [2.0] * 8


def test_a_batch_of_equinox_may_hold_a_number():
    class Batch(eqx.Module):
        x: jax.Array
        classes: int = 10

    for where in (4, WITH_INNER):
        step = cj.per_worker(
            lambda total, batch: total + batch.classes * batch.x.sum(), where, split="batch", donate=False
        )
        assert step(jnp.zeros(4), Batch(jnp.arange(8.0))).tolist() == [10.0, 50.0, 90.0, 130.0]


def test_a_state_of_equinox_may_be_replaced():
    """`State.set` makes the old one unreadable."""

    class Net(eqx.Module):
        seen: eqx.nn.StateIndex

        def __init__(self):
            self.seen = eqx.nn.StateIndex(jnp.zeros(()))

        def __call__(self, x, state):
            return state.set(self.seen, state.get(self.seen) + x.sum())

    step = cj.per_worker(lambda carry, x: (carry[0], carry[0](x, carry[1])), 4, split="x")
    carry = cj.copies(eqx.nn.make_with_state(Net)(), 4)
    for _ in range(2):
        net, state = carry = step(carry, jnp.arange(8.0))
    assert state.get(net.seen).tolist() == [2.0, 10.0, 18.0, 26.0]


def test_negatives_of_all_workers_make_the_loss_of_the_whole_batch():
    """As `docs/start.md` says: the mean of the workers' gradients is that of one worker with all examples."""

    def loss(w, x, y, gather=lambda z: z, first=0):
        a, b = x @ w, y @ w
        positives = first + jnp.arange(len(a))
        return optax.softmax_cross_entropy_with_integer_labels(a @ gather(b).T, positives).mean()

    def step(w, x, y):
        gather = lambda z: jax.lax.all_gather(z, "worker", tiled=True)
        return jax.grad(loss)(w, x, y, gather, jax.lax.axis_index("worker") * len(x))

    w, x, y = (jax.random.normal(key, (16, 16)) for key in jax.random.split(jax.random.key(0), 3))
    grads = cj.per_worker(step, 4, replicated="w", split=["x", "y"])(w, x, y)
    np.testing.assert_allclose(grads.mean(0), jax.grad(loss)(w, x, y), rtol=1e-4, atol=1e-5)


def test_an_update_by_hand_spreads_no_nan():
    exchange = cj.crossover_sgd(optax.identity(), 4)

    def step(state, rate, i):
        params, exchanged = state
        return exchange.update(params * (1 - rate) - params, exchanged, params, i)

    run, state = cj.per_worker(step, 4, replicated="i"), cj.copies((jnp.ones(8), exchange.init(jnp.ones(8))), 4)
    for i in range(3):
        state = run(state, jnp.array([jnp.nan, 0.5, 0.5, 0.5]), i)
    assert jnp.isfinite(state[0]).all()
    assert (state[0] < 1).all()  # also where the update was left out, because the peers' arrive


def test_consensus_distance_is_the_root_mean_square_distance_to_the_average():
    rng = np.random.default_rng(0)
    tree = {"a": rng.normal(size=(8, 3, 2)), "b": rng.normal(size=(8, 5)), "count": np.arange(8)}
    flat = np.concatenate([tree["a"].reshape(8, -1), tree["b"]], axis=1)
    expected = np.sqrt(((flat - flat.mean(0)) ** 2).sum(1).mean())
    tree = jax.tree.map(lambda x: jnp.asarray(x, jnp.float32 if x.dtype == np.float64 else None), tree)
    np.testing.assert_allclose(cj.consensus_distance(tree), expected, rtol=1e-6)


@pytest.mark.parametrize("worker", range(1, 8))
def test_copies_that_differ_in_one_bit_are_refused_by_leaf_and_worker(worker):
    x = np.ones((8, 4), np.float32)
    x[worker, 2] = np.nextafter(np.float32(1), np.float32(2))
    with pytest.raises(ValueError, match=rf"leaf 'w' of worker {worker} differs"):
        cj.check_copies({"a": jnp.zeros((8, 2)), "w": jnp.asarray(x), "key": cj.copies(jax.random.key(0), 8)})


@pytest.mark.parametrize("where", [MESH, 8])
def test_weak_types_do_not_compile_twice_and_the_state_is_donated(where):
    tx = optax.sgd(0.1, momentum=0.9)
    algorithm = cj.crossover_sgd(tx, 8)
    step = cj.per_worker(lambda s, t: algorithm.update(s[0], s[1], s[0], t), where, (1,))
    state = cj.copies((jnp.full(16, 1.0), algorithm.init(jnp.full(16, 1.0))), where)
    first = state[0]
    for t in range(3):
        state = step(state, jnp.int32(t))
    assert step._cache_size() == 1
    assert first.is_deleted()


def test_parameters_that_are_committed_to_one_device_can_be_copied_to_a_mesh():
    x = jax.device_put(jnp.arange(3.0), jax.devices()[5])
    np.testing.assert_array_equal(cj.copies(x, MESH)[7], np.arange(3.0))


def test_arguments_may_be_static_first_passed_by_name_and_without_features():
    step = cj.per_worker(lambda scale, x, y: (x + scale * y.sum(), y), 4, static="scale", split="y", donate=["x"])
    total, empty = step(2, jnp.zeros(4), jnp.ones((8, 0)))
    assert (total.tolist(), empty.shape) == ([0.0] * 4, (4, 2, 0))
    assert cj.per_worker(lambda scale, x: scale * x, 4, static="scale")(2, jnp.ones(4)).tolist() == [2.0] * 4

    def count(counter, more):
        counter["n"] += more

    (counter,), _ = cj.per_worker(cj.in_place(count), 4)(state=({"n": jnp.zeros(4)},), more=jnp.arange(4.0))
    assert counter["n"].tolist() == [0.0, 1.0, 2.0, 3.0]


def test_equal_copies_may_hold_nan():
    cj.check_copies({"w": jnp.full((8, 2), jnp.nan)})


def test_mistakes_are_one_sentence():
    with pytest.raises(ValueError, match="`i` must be from 0 to 7, got 8"):
        cj.one_worker(jnp.zeros((8, 2)), 8)
    with pytest.raises(ValueError, match=r"one leading axis of workers, got shapes \(\) of leaf 's'"):
        cj.check_copies({"s": jnp.zeros(())})
    with pytest.raises(ValueError, match="`inner` must name axes other than 'worker', got"):
        cj.make_mesh(4, {"worker": 2})
    step = lambda x: x
    with pytest.raises(
        ValueError, match=r"leaf 'b' of argument .* must have a leading axis of 8 workers, got shape \(3,\)"
    ):
        cj.per_worker(step, 8)({"a": jnp.zeros((8, 2)), "b": jnp.zeros(3)})
    with pytest.raises(ValueError, match=r"must have a leading axis of 8 workers, got shape \(\)"):
        cj.per_worker(lambda x, t: x, MESH)(jnp.zeros((8, 2)), jnp.int32(0))
    with pytest.raises(
        ValueError, match="a batch needs a multiple of 8 examples, and its name in `split`; name in `rep"
    ):
        cj.per_worker(lambda x, batch: x, 8)(jnp.zeros(8), jnp.ones((100, 3)))
    with pytest.raises(ValueError, match=r"`split` must not name a `replicated` argument, got 'batch' in both"):
        cj.per_worker(lambda x, batch: x, 8, ["batch"], split=[1])(jnp.zeros(8), jnp.ones((16, 3)))
    with pytest.raises(ValueError, match="name the argument in `replicated`, and every worker gets a key of its own"):
        cj.per_worker(lambda x, key: x, 2)(jnp.zeros(2), jax.random.PRNGKey(0))  # its length is no number of workers
    with pytest.raises(ValueError, match=r"must have an axis 'replica', got a mesh with axes \('worker',\)"):
        cj.per_worker(step, MESH, axis="replica")
    with pytest.raises(ValueError, match=r"a mesh or an integer of at least 1 for each axis of .*, got 0"):
        cj.copies({}, 0)
    with pytest.raises(ValueError, match="needs 65 devices, got 64"):
        cj.make_mesh(65)
    with pytest.raises(ValueError, match="`num_workers` must be at least 1, got 0"):
        cj.make_mesh(0)
    with pytest.raises(ValueError, match="leaves 56 of 64 devices idle"):
        cj.make_mesh(8)


@pytest.mark.parametrize("where", [(3, 4), "3x4", "3x4x2"], ids=str)
def test_two_axes_of_workers_keep_one_leading_axis(where):
    """Gossip on two levels through `per_worker`, state and metrics `[workers, ...]`, against numpy."""
    axes = ("worker", "fast")
    if isinstance(where, str):
        sizes = tuple(map(int, where.split("x")))
        devices = np.asarray(jax.devices()[: np.prod(sizes)]).reshape(sizes)
        where = jax.sharding.Mesh(devices, (*axes, "data")[: len(sizes)])
    fast, slow, table, cut = cj.topology.latin(4, 2), cj.topology.latin(3, 2), cj.topology.cycle(1, 2), cj.whole()
    mix = cj.chain(cj.gossip(fast, cut, table, "fast"), cj.every(2, cj.gossip(slow, cut, table)))

    def step(x, t):
        return mix(x, t), {"sum": x.sum(), "index": jax.lax.axis_index(axes)}

    run = cj.per_worker(step, where, replicated=(1,), axis=axes)
    x = np.random.default_rng(0).normal(size=(12, 6)).astype(np.float32)
    state = jnp.asarray(x) if isinstance(where, tuple) else cj.from_local(x, where, axis=axes)
    for t in range(4):
        state, metrics = run(state, jnp.int32(t))
        np.testing.assert_allclose(metrics["sum"], x.sum(1), rtol=1e-4, atol=1e-5)
        np.testing.assert_array_equal(metrics["index"], np.arange(12))
        x = np.kron(np.eye(3), fast.matrix(t % 2)) @ x
        x = np.kron(slow.matrix(t // 2 % 2), np.eye(4)) @ x if t % 2 else x
        np.testing.assert_allclose(state, x, rtol=1e-4, atol=1e-6)
    assert cj.copies(np.zeros(3), where, axis=axes).shape == (12, 3)
    with pytest.raises(ValueError, match=r"for each axis of \('worker', 'fast'\), got 12"):
        cj.per_worker(step, 12, axis=axes)


BY_FSDP = cj.make_mesh(4, {"fsdp": 2}, devices=jax.devices()[:8])
TWO_AXES = jax.sharding.Mesh(np.array(jax.devices()[:8]).reshape(2, 2, 2), ("worker", "fast", "fsdp"))
SPECS = {"w": P(None, "fsdp"), "rest": P()}


def mixed_dtypes():
    rest = {
        "low": jnp.ones(3, jnp.bfloat16),
        "count": jnp.int32(3),
        "key": jax.random.key(1),
        "weak": 0.5,
        "none": None,
    }
    return {"w": jnp.ones((2, 6)), "rest": rest}


@pytest.mark.parametrize("make", [mixed_dtypes, mixed_dtypes(), jax.eval_shape(mixed_dtypes)], ids="fts")
@pytest.mark.parametrize("specs", [None, SPECS], ids=["whole", "specs"])
@pytest.mark.parametrize(("where", "axes"), [(8, 1), (MESH, 1), (BY_FSDP, 1), ((2, 4), 2), (TWO_AXES, 2)], ids=str)
@pytest.mark.each_value_once
def test_abstract_copies_have_the_shapes_dtypes_and_shardings_of_copies(where, axes, specs, make):
    axis = "worker" if axes == 1 else ("worker", "fast")
    specs = None if where is MESH else specs  # it has no axis to shard over
    made = cj.copies(mixed_dtypes if callable(make) else mixed_dtypes(), where, specs=specs, axis=axis)
    expected = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), made)
    assert cj.abstract_copies(make, where, specs=specs, axis=axis) == expected


@pytest.mark.parametrize("where", [BY_FSDP, 4], ids=str)
def test_a_step_compiled_from_abstract_copies_runs_on_copies(where):
    specs, tx = P("fsdp"), optax.adam(1e-3)
    make = lambda: (jnp.ones(16), tx.init(jnp.ones(16)))
    of_state = (specs, cj.state_specs(jax.eval_shape(make)[1], jnp.ones(16), specs))
    algorithm = cj.crossover_sgd(tx, 4, specs=specs if where is BY_FSDP else None)
    step = cj.per_worker(lambda s, t: algorithm.update(s[0], s[1], s[0], t), where, (1,), out_specs=of_state)
    compiled = step.lower(
        cj.abstract_copies(make, where, specs=of_state), jax.ShapeDtypeStruct((), jnp.int32)
    ).compile()
    state = cj.copies(make, where, specs=of_state)
    for t in range(2):
        state = compiled(state, jnp.int32(t))  # it refuses another dtype, shape or sharding
    assert state[1][0].count.tolist() == [2] * 4


def test_abstract_copies_lie_on_the_default_device_and_make_nothing():
    with jax.default_device(jax.devices()[3]):
        assert cj.abstract_copies(jnp.ones(3), 4).sharding == cj.copies(lambda: jnp.ones(3), 4).sharding
    huge = cj.abstract_copies(lambda: jnp.zeros(2**50), MESH)
    assert huge.shape == (8, 2**50)


@pytest.mark.parametrize("where", [MESH, 8], ids=["mesh", "simulated"])
def test_what_is_asked_for_by_name_may_move_data_to_devices(where):
    """Loops that forbid implicit transfers, like big_vision's, still call these functions between their steps."""
    state = cj.copies({"w": jnp.arange(3.0), "n": jnp.int32(1)}, where)
    with jax.transfer_guard_host_to_device("disallow"):
        assert cj.one_worker(state, 3)["w"].shape == (3,)
        assert cj.mean_over_workers(state)["w"].shape == (3,)
        assert cj.resize(state, cj.overlap_matrix(8, 4))["w"].shape == (4, 3)
        assert cj.split(np.zeros((16, 2)), where).shape == (8, 2, 2)
        assert cj.copies({"w": np.zeros(3)}, where)["w"].shape == (8, 3)
        assert cj.consensus_distance(state).shape == ()
        cj.check_copies(state)
