"""The contract of all algorithms (one line in `ALGORITHMS` adds one), and each algorithm against its definition."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.algorithms.push_sum import PushSumState
from crossover_jax.costs.compiled import collectives
from crossover_jax.trainer.core.step import init_state, make_train_step
from crossover_jax.workers.mesh import axis_sizes, get_mesh
from examples.own_algorithm import elastic
from tests.cases import slow_except
from tests.oracles import mix_by_matrices

WORKERS = 8
FEATURES, HIDDEN, CLASSES = 6, 16, 3


class Contract(NamedTuple):
    make: Callable  # (optimizer, num_workers, params) -> Algorithm
    permutes: int = 0  # in the compiled program of 8 workers, one dtype
    conditionals: int = 0
    all_reduces: int = 0
    all_gathers: int = 0  # push-sum weights, a few numbers; or the quantized means of `diloco`
    all_to_alls: int = 0
    keeps_mean: bool = True
    contracts: bool = True


def paper(optimizer, num_workers, params, *, load_balanced=True, cut=None):
    cut = cj.by_module(params) if cut is None else cut
    return cj.crossover_sgd_paper(optimizer, num_workers, cut, pool_size=4, load_balanced=load_balanced, seed=2)


def pushed(optimizer, num_workers, params):
    return cj.sgp(optimizer, num_workers, pool=cj.topology.pull(num_workers, 4, seed=1).transpose())


def gossip(num_workers, **options):
    shifts = max(1, num_workers - 1)
    return cj.gossip(
        cj.topology.latin(num_workers, shifts), cj.by_size(shifts), cj.topology.shuffle(shifts, shifts), **options
    )


def relative(optimizer, num_workers, params, **options):
    return cj.mix_relative(optimizer, gossip(num_workers), renew_every=3, **options)


def outer(optimizer, num_workers, **options):
    return cj.outer(optimizer, None, cj.crossover(num_workers), every=2, **options)


def from_zero(algorithm):
    """Workers of the contract begin apart, but must share a reference that nothing renews."""

    def init(params):
        state = algorithm.init(params)
        return state._replace(reference=optax.tree.zeros_like(state.reference))

    return algorithm._replace(init=init)


def diloco(optimizer, num_workers, params, every=2, **options):
    """Workers of the contract begin apart, but must share φ."""
    algorithm = cj.diloco(optimizer, optax.sgd(1.0), every, **options)
    return algorithm._replace(init=lambda params: algorithm.init(optax.tree.zeros_like(params)))


def messages(pool):
    """Number of permutes that a pool compiles to: one per row that moves a worker and has a nonzero share."""
    rows = [(r, s) for p, q in zip(pool.receive_from, pool.share, strict=True) for r, s in zip(p, q[1:], strict=True)]
    return sum(bool((r != np.arange(pool.num_workers)).any() and s.any()) for r, s in rows)


PULL, PUSH = cj.topology.pull(WORKERS, 4, seed=2), cj.topology.pull(WORKERS, 4, seed=1).transpose()
ALGORITHMS = {
    "allreduce": Contract(lambda o, n, p: cj.allreduce_sgd(o), all_reduces=1, contracts=False),
    "average_params": Contract(lambda o, n, p: cj.local_sgd(o), all_reduces=1),
    "local_sgd": Contract(lambda o, n, p: cj.local_sgd(o, 3), conditionals=1, all_reduces=1),
    "sgp": Contract(lambda o, n, p: cj.sgp(o, n), permutes=3, conditionals=1),
    "sgp2": Contract(lambda o, n, p: cj.sgp(o, n, peers=2), permutes=4, conditionals=1),
    "push_sum": Contract(pushed, permutes=messages(PUSH), conditionals=1, all_gathers=1),
    "d_psgd": Contract(lambda o, n, p: cj.d_psgd(o, n), permutes=2),
    "crossover": Contract(lambda o, n, p: cj.crossover_sgd(o, n), permutes=7),
    "crossover_during": Contract(lambda o, n, p: cj.mix_during(o, cj.crossover(n)), permutes=7),
    "crossover_overlap": Contract(
        lambda o, n, p: cj.crossover_sgd(o, n, peers=3, wire="int8", overlap=True),
        permutes=7,
        conditionals=1,  # CPUs decode under one, which has no collective
    ),
    "crossover_local": Contract(
        lambda o, n, p: cj.mix_after(o, cj.every(2, cj.crossover(n))), permutes=7, conditionals=1
    ),
    "crossover_stream": Contract(
        lambda o, n, p: cj.crossover_sgd(
            o,
            n,
            pool=cj.topology.exponential(n),
            cut=cj.by_size(6),
            table=cj.topology.stream(6, max(1, n.bit_length() - 1), every=2),
        ),
        permutes=3,
    ),
    "crossover_paper": Contract(paper, permutes=8, conditionals=2),
    "no_load_balancing": Contract(
        functools.partial(paper, load_balanced=False),
        permutes=2 * messages(PULL),
        conditionals=2,
        keeps_mean=False,
    ),
    "no_segments": Contract(functools.partial(paper, cut=cj.whole()), permutes=4, conditionals=1),
    "neither": Contract(
        functools.partial(paper, load_balanced=False, cut=cj.whole()),
        permutes=messages(PULL),
        conditionals=1,
        keeps_mean=False,
    ),
    "bfloat16": Contract(lambda o, n, p: cj.crossover_sgd(o, n, wire="bfloat16"), permutes=7),
    "int4": Contract(
        lambda o, n, p: cj.mix_relative(o, cj.crossover(n, wire="int4"), renew_every=5),
        permutes=7,
        conditionals=1,
        all_reduces=1,
    ),
    "relative": Contract(relative, permutes=7, conditionals=1, all_reduces=1),
    "relative_overlap": Contract(functools.partial(relative, overlap=True), permutes=7, conditionals=1, all_reduces=1),
    "relative_unrenewed": Contract(
        lambda o, n, p: from_zero(cj.crossover_sgd(o, n, relative=True, reference_dtype="bfloat16")), permutes=7
    ),
    "outer_relative": Contract(lambda o, n, p: from_zero(outer(o, n, relative=True)), permutes=7, conditionals=1),
    "shared_momentum": Contract(lambda o, n, p: cj.mix_with_momentum(o, cj.crossover(n)), permutes=14),
    "outer": Contract(lambda o, n, p: outer(o, n), permutes=7, conditionals=1),
    "outer_overlap": Contract(lambda o, n, p: outer(o, n, overlap=True), permutes=7, conditionals=1),
    "outer_average": Contract(lambda o, n, p: cj.outer(o, None, cj.average(), every=2), conditionals=1, all_reduces=1),
    "diloco": Contract(functools.partial(diloco, wire=None), conditionals=1, all_reduces=1),
    "diloco_int2": Contract(diloco, conditionals=1, all_gathers=1, all_to_alls=1, keeps_mean=False),
    "diloco_stream": Contract(
        functools.partial(diloco, every=3, stream=True), all_gathers=1, all_to_alls=1, keeps_mean=False
    ),
    "elastic": Contract(lambda o, n, p: elastic(o, cj.crossover(n)), permutes=7),  # written as a user would
    "two_rounds": Contract(lambda o, n, p: cj.mix_after(o, cj.repeat(2, cj.crossover(n))), permutes=14),
    "multi_gossip": Contract(lambda o, n, p: cj.mix_after(o, cj.multi_gossip(n)), permutes=9),
    "phases": Contract(lambda o, n, p: cj.crossover_sgd_phases(o, n), permutes=3),
    "two_pools": Contract(
        lambda o, n, p: cj.mix_after(
            o,
            cj.chain(
                *[
                    cj.gossip(
                        cj.topology.latin(n, max(1, min(2, n - 1)), s),
                        cj.by_size(2),
                        cj.topology.shuffle(2, max(1, min(2, n - 1)), seed=s),
                    )
                    for s in (0, 1)
                ]
            ),
        ),
        permutes=4,
    ),
}
# These only combine the parts of others anew.
VARIANTS = {"average_params", "crossover_local", "no_segments", "neither", "relative", "relative_unrenewed", "outer"}
VARIANTS |= {"outer_average", "diloco", "elastic", "two_rounds", "two_pools"}
DISTINCT = [name for name in ALGORITHMS if name not in VARIANTS]
every_algorithm = pytest.mark.parametrize("name", slow_except(ALGORITHMS, *DISTINCT))


def mesh():
    return cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])


def place(tree, where):
    return tree if isinstance(where, int) else jax.device_put(tree, NamedSharding(get_mesh(where), P("worker")))


def random_params(dtype=np.float32):
    rng = np.random.default_rng(0)
    shapes = {
        "body": {"w": (FEATURES, HIDDEN), "scale": (HIDDEN,), "bias": (HIDDEN,)},
        "head": {"w": (HIDDEN, CLASSES)},
    }
    return jax.tree.map(lambda s: rng.normal(size=s).astype(dtype) / 2, shapes, is_leaf=lambda s: isinstance(s, tuple))


def loss_fn(params, model_state, batch, key, dropout=True):
    """Softmax regression on hidden units with BatchNorm and dropout, in plain JAX."""
    x, label, own_key = batch
    h = x @ params["body"]["w"]
    mean, var = h.mean(0), h.var(0)
    h = (h - mean[None]) / jnp.sqrt(var[None] + 1e-5) * params["body"]["scale"][None] + params["body"]["bias"][None]
    h = jax.nn.relu(h)
    if dropout:
        key = jnp.where(own_key.all(), key, jax.random.key(0))
        h = jnp.where(jax.random.bernoulli(key, 0.8, h.shape), h / 0.8, 0)
    logits = h @ params["head"]["w"]
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, label).mean()
    model_state = jax.tree.map(lambda old, new: 0.9 * old + 0.1 * new, model_state, {"mean": mean, "var": var})
    return loss, (model_state, {"loss": loss, "accuracy": (logits.argmax(-1) == label).mean()})


# Keys are slow to compile, and no algorithm sees them. Each test that calls `train` has one of these among its cases.
WITH_DROPOUT = ("sgp", "push_sum", "crossover")
traced_once = jax.jit(loss_fn, static_argnames="dropout")


def random_batch(step, num_workers=WORKERS, per_worker=8, dtype=np.float32):
    """Images, labels, and one flag per example: whether its worker uses its own dropout key."""
    rng = np.random.default_rng([7, step])
    x = rng.normal(size=(num_workers, per_worker, FEATURES)).astype(dtype)
    label = rng.integers(CLASSES, size=(num_workers, per_worker)).astype(np.int32)
    return x, label, np.ones_like(label, bool)


def optimizer():
    return optax.chain(optax.add_decayed_weights(1e-2), optax.sgd(0.1, momentum=0.9))


def start(algorithm, where, dtype=np.float32):
    params = jax.tree.map(jnp.asarray, random_params(dtype))
    model_state = {"mean": jnp.zeros(HIDDEN, dtype), "var": jnp.ones(HIDDEN, dtype)}
    return cj.copies(init_state(params, model_state, algorithm), where)


def train(name, where, steps, dtype=np.float32):
    (num_workers,) = axis_sizes(where, "worker")
    algorithm = ALGORITHMS[name].make(optimizer(), num_workers, random_params())
    loss = functools.partial(traced_once, dropout=name in WITH_DROPOUT)
    state, step = start(algorithm, where, dtype), make_train_step(loss, algorithm, where)
    for t in range(steps):
        state, metrics = step(state, place(random_batch(t, num_workers, dtype=dtype), where), jnp.int32(t))
    return state, metrics, step, algorithm


@functools.cache
def three_steps(name):
    """`(state, metrics, step, algorithm)` on a mesh, shared by all tests of that program."""
    return train(name, mesh(), 3)


def mixed_only(name, readings, tree):
    """`(params, model)` after each number of steps in `readings`, at learning rate 0, from workers that disagree."""
    algorithm = ALGORITHMS[name].make(optax.sgd(0.0, momentum=0.9), WORKERS, jax.tree.map(lambda x: x[0], tree))
    state = jax.vmap(algorithm.init)(jax.tree.map(jnp.asarray, tree))

    def step(both, t):
        params, state = both
        return algorithm.update(jax.tree.map(jnp.ones_like, params), state, params, t)

    model = jax.jit(jax.vmap(algorithm.model, axis_name="worker"))
    both, read = (jax.tree.map(jnp.asarray, tree), state), []
    # Compiled ahead, because a first call would refuse workers of AllReduce that disagree.
    run = cj.per_worker(step, WORKERS, replicated=(1,)).lower(both, np.int32(0)).compile()
    for t in range(max(readings)):
        both = run(both, np.int32(t))
        if t + 1 in readings:
            read.append(jax.device_get((both[0], model(*both))))  # a copy: the next step reuses the buffers
    return read


def workers_apart():
    rng = np.random.default_rng(1)
    return jax.tree.map(lambda x: rng.normal(size=(WORKERS, *x.shape)).astype(np.float32), random_params())


@every_algorithm
def test_mean_or_mass_is_preserved_and_workers_agree_after_a_while_at_learning_rate_zero(name):
    tree = workers_apart()
    (early, _), (after, model) = mixed_only(name, (10, 40), tree)
    kept = [
        np.allclose(a.mean(0), b.mean(0), atol=1e-6) for a, b in zip(*map(jax.tree.leaves, (early, tree)), strict=True)
    ]
    assert all(kept) == ALGORITHMS[name].keeps_mean
    if not ALGORITHMS[name].contracts:
        jax.tree.map(np.testing.assert_array_equal, after, tree)
        return
    assert cj.consensus_distance(model) < 0.02 * cj.consensus_distance(tree)
    if ALGORITHMS[name].keeps_mean:
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a[3], b.mean(0), atol=0.05), model, tree)


@every_algorithm
def test_identical_workers_stay_identical_bit_for_bit(name):
    _, _, step, algorithm = three_steps(name)
    state = start(algorithm, mesh())
    for t in range(5):
        x, label, own_key = random_batch(t)
        same = *(np.broadcast_to(x[:1], x.shape) for x in (x, label)), ~own_key
        state, _ = step(state, place(same, mesh()), jnp.int32(t))
    assert step._cache_size() == 1
    if name == "push_sum":  # x_i += u is not scaled by w_i: equal updates push unequal weights apart, as in the paper
        assert cj.consensus_distance(state.params) > 0
        return
    if name in ("diloco_int2", "diloco_stream"):  # each worker keeps the error of another segment's mean
        state = optax.tree.set(state, error=None)
    cj.check_copies(state)


def test_equal_data_and_dropout_give_workers_different_gradients():
    """Because the step gives each worker its own key, whatever the algorithm."""
    algorithm = cj.crossover_sgd(optimizer(), WORKERS)
    step = make_train_step(loss_fn, algorithm, WORKERS)
    same = jax.tree.map(lambda x: np.broadcast_to(x[:1], x.shape), random_batch(0))
    _, metrics = step(start(algorithm, WORKERS), same, jnp.int32(0))
    assert len(np.unique(np.asarray(metrics["grad_norm"]))) == WORKERS


@every_algorithm
def test_one_compilation_donated_state_and_the_promised_collectives(name):
    contract = ALGORITHMS[name]
    state, _, step, _ = three_steps(name)
    assert step._cache_size() == 1
    compiled = step.lower(state, place(random_batch(0), mesh()), jnp.int32(0)).compile()
    text = compiled.as_text()
    aliases = text[text.index("input_output_alias") :].split("\n")[0].count("may-alias")
    assert aliases == len(jax.tree.leaves(state))
    found = collectives(text)
    reduces = found.pop("all-reduce", 0)
    assert (reduces > 0) == (contract.all_reduces > 0)
    assert found.pop("conditional", 0) == contract.conditionals
    assert found.pop("collective-permute", 0) == contract.permutes
    assert found.pop("all-gather", 0) == contract.all_gathers
    assert found.pop("all-to-all", 0) == contract.all_to_alls
    assert not found


@pytest.mark.parametrize("name", slow_except(DISTINCT, "sgp", "crossover_paper", "int4", "outer_overlap"))
def test_mesh_is_simulation_in_float64_over_20_steps(name):
    with jax.enable_x64(True):
        on_mesh, _, _, _ = train(name, mesh(), 20, np.float64)
        simulated, _, _, _ = train(name, WORKERS, 20, np.float64)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-9, atol=1e-9), on_mesh, simulated)
        assert jax.tree.leaves(on_mesh.params)[0].dtype == np.float64


@pytest.mark.parametrize(
    ("name", "num_workers", "num_devices"),
    [
        ("allreduce", 8, 2),
        ("push_sum", 8, 2),
        ("crossover_paper", 8, 2),
        pytest.param("crossover", 64, 8, marks=pytest.mark.slow),
        pytest.param("multi_gossip", 64, 8, marks=pytest.mark.slow),
        *(pytest.param(name, 8, 4, marks=pytest.mark.slow) for name in DISTINCT),
    ],
)
def test_several_workers_on_each_device_are_one_device_in_float64(name, num_workers, num_devices):
    with jax.enable_x64(True):
        shared = train(name, cj.on_devices(num_workers, jax.devices()[:num_devices]), 6, np.float64)[:2]
        simulated = train(name, num_workers, 6, np.float64)[:2]
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-9, atol=1e-9), shared, simulated)


@pytest.mark.parametrize("name", ["crossover", "push_sum", "bfloat16"])
def test_mesh_is_simulation_in_float32_over_3_steps(name):
    on_mesh, metrics, _, _ = three_steps(name)
    simulated, also, _, _ = train(name, WORKERS, 3)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-5), (on_mesh, metrics), (simulated, also)
    )


@functools.cache
def plain_optax(steps, dropout):
    """The parameters that a single worker must reach, whatever the algorithm."""
    tx = optimizer()

    @jax.jit
    def step(params, model_state, opt, batch, t):
        key = functools.reduce(jax.random.fold_in, [t, 0, 0], jax.random.key(0))
        grads, (model_state, _) = jax.grad(loss_fn, has_aux=True)(params, model_state, batch, key, dropout)
        updates, opt = tx.update(grads, opt, params)
        return optax.apply_updates(params, updates), model_state, opt

    params = jax.tree.map(jnp.asarray, random_params())
    state = params, {"mean": jnp.zeros(HIDDEN), "var": jnp.ones(HIDDEN)}, tx.init(params)
    for t in range(steps):
        state = step(*state, jax.tree.map(lambda x: x[0], random_batch(t, 1)), t)
    return state[0]


@pytest.mark.parametrize("name", slow_except(ALGORITHMS, "allreduce", "push_sum", "crossover", "relative", "outer"))
def test_one_worker_is_plain_optax(name):
    state, _, _, _ = train(name, 1, 5)
    expected = plain_optax(5, name in WITH_DROPOUT)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a[0], b, rtol=1e-5, atol=1e-6), state.params, expected)


def deterministic_loss(params, model_state, batch, key):
    """A loss without BatchNorm or dropout, so the loss of a batch is the average over its parts."""
    x, label, _ = batch
    h = jax.nn.relu(x @ params["body"]["w"] * params["body"]["scale"][None] + params["body"]["bias"][None])
    loss = optax.softmax_cross_entropy_with_integer_labels(h @ params["head"]["w"], label).mean()
    return loss, (model_state, {"loss": loss})


def test_allreduce_is_one_worker_with_the_whole_batch_and_bitwise_equal_workers():
    algorithm = cj.allreduce_sgd(optimizer())
    many, one = (make_train_step(deterministic_loss, algorithm, w) for w in (mesh(), 1))
    state, single = start(algorithm, mesh()), start(algorithm, 1)
    for t in range(10):
        batch = random_batch(t)
        state, _ = many(state, place(batch, mesh()), jnp.int32(t))
        single, _ = one(single, jax.tree.map(lambda x: x.reshape(1, -1, *x.shape[2:]), batch), jnp.int32(t))
    cj.check_copies(state.params)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a[0], b[0], rtol=1e-4, atol=1e-6), state.params, single.params)


def test_micro_batches_are_one_step_with_the_whole_batch():
    algorithm = cj.crossover_sgd(optimizer(), WORKERS)
    whole, parts = (make_train_step(deterministic_loss, algorithm, WORKERS, micro_batches=k) for k in (1, 4))
    a, b = start(algorithm, WORKERS), start(algorithm, WORKERS)
    for t in range(4):
        (a, _), (b, _) = (step(s, random_batch(t), jnp.int32(t)) for step, s in ((whole, a), (parts, b)))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), a, b)
    with pytest.raises(ValueError, match="`micro_batches` must divide each worker's batch of 8, got 3"):
        make_train_step(deterministic_loss, algorithm, WORKERS, micro_batches=3)(b, random_batch(0), jnp.int32(0))


@pytest.mark.each_value_once
@pytest.mark.parametrize("where", ["mesh", "simulated"])
@pytest.mark.parametrize("order", ["after", "during", "all", "all, momentum twice"])
def test_mixing_after_during_and_momentum_too_are_their_equations(where, order):
    where = mesh() if where == "mesh" else WORKERS
    pool, table, cut = cj.topology.latin(WORKERS, 4), cj.topology.shuffle(4, 4), cj.by_size(4)
    optimizer, mix = optax.sgd(0.1, momentum=0.9), cj.crossover(WORKERS, pool=pool, table=table, cut=cut)
    momentum_rounds = {"all": 1, "all, momentum twice": 2}.get(order, 0)
    if momentum_rounds:
        algorithm = cj.mix_with_momentum(optimizer, mix, cj.repeat(momentum_rounds, mix))
    else:
        algorithm = (cj.mix_during if order == "during" else cj.mix_after)(optimizer, mix)
    x, target = workers_apart(), workers_apart()
    momentum = jax.tree.map(np.zeros_like, x)
    step = cj.per_worker(
        lambda s, target, t: algorithm.update(jax.tree.map(jnp.subtract, s[0], target), s[1], s[0], t), where, (2,)
    )
    state = place((jax.tree.map(jnp.asarray, x), jax.vmap(algorithm.init)(jax.tree.map(jnp.asarray, x))), where)
    for t in range(6):
        state = step(state, place(target, where), jnp.int32(t))
        momentum = jax.tree.map(lambda m, a, b: 0.9 * m + (a - b), momentum, x, target)
        stepped = jax.tree.map(lambda a, m: a - 0.1 * m, x, momentum)
        for i in range(momentum_rounds):
            momentum = mix_by_matrices(momentum, momentum_rounds * t + i, pool, cut, table)
        if order == "during":
            mixed = mix_by_matrices(x, t, pool, cut, table)
            x = jax.tree.map(lambda a, m: a - 0.1 * m, mixed, momentum)
        else:
            x = mix_by_matrices(stepped, t, pool, cut, table)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), state[0], x)


def test_momentum_of_adam_is_shared_and_its_count_is_not():
    tree = workers_apart()
    pool, table, cut = cj.topology.latin(WORKERS, 4), cj.topology.shuffle(4, 4), cj.by_size(4)
    algorithm = cj.mix_with_momentum(optax.adam(0.1, b1=0.9, b2=0.8), cj.gossip(pool, cut, table))
    state = cj.copies(algorithm.init(jax.tree.map(lambda x: jnp.asarray(x[0]), tree)), WORKERS)
    step = cj.per_worker(lambda g, s, x: algorithm.update(g, s, x, 2)[1][0], WORKERS)
    found = step(jax.tree.map(jnp.asarray, tree), state, jax.tree.map(jnp.asarray, tree))
    for moment, share, power in ((found.mu, 0.1, 1), (found.nu, 0.2, 2)):
        expected = mix_by_matrices(jax.tree.map(lambda g: share * g**power, tree), 2, pool, cut, table)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-6), moment, expected)
    assert found.count.tolist() == [1] * WORKERS


def test_differences_to_a_reference_mix_like_the_parameters_and_in_int8_to_a_closer_agreement():
    x = np.random.default_rng(0).normal(size=(WORKERS, 7, 300)).astype(np.float32)
    start = jnp.asarray(x[0])

    def mixed(algorithm, steps):
        step = cj.per_worker(lambda x, state, t: algorithm.update(0 * x, state, x, t), WORKERS, (2,))
        now, state = jnp.asarray(x), cj.copies(lambda: algorithm.init(start), WORKERS)
        for t in range(steps):
            now, state = step(now, state, jnp.int32(t))
        return np.asarray(now, np.float64), state

    plain, _ = mixed(cj.mix_after(optax.sgd(0.1), gossip(WORKERS)), 6)
    same, state = mixed(cj.mix_relative(optax.sgd(0.1), gossip(WORKERS), renew_every=5), 6)
    np.testing.assert_allclose(same, plain, atol=1e-6)
    reference = np.asarray(state.reference)
    np.testing.assert_array_equal(reference, np.broadcast_to(reference[0], x.shape))
    np.testing.assert_allclose(reference[0], x.mean(0), atol=1e-6)  # renewed once, from the workers of that step

    coarse, _ = mixed(cj.mix_after(optax.sgd(0.1), gossip(WORKERS, wire="int8")), 60)
    fine, _ = mixed(cj.mix_relative(optax.sgd(0.1), gossip(WORKERS, wire="int8"), renew_every=20), 60)
    apart = [np.sqrt(((each - each.mean(0)) ** 2).mean()) for each in (coarse, fine)]
    assert apart[0] > np.abs(x.mean(0)).max() / 127 / 12
    assert apart[1] < 1e-4 * apart[0]
    np.testing.assert_allclose(fine.sum(0), x.sum(0), atol=1e-4)


@pytest.mark.parametrize("place_of", [lambda: WORKERS, mesh], ids=["simulated", "mesh"])
def test_with_overlap_the_differences_from_before_the_step_travel(place_of):
    """x <- x + (W − I) Q(x − r) + u in numpy. The parameters are 100 times their differences, so Q(x) would be far."""
    rng, where, pool = np.random.default_rng(0), place_of(), cj.topology.latin(WORKERS, 1)
    mix = cj.gossip(pool, cj.whole(), wire="int4")
    algorithm = cj.mix_relative(optax.sgd(1.0), mix, renew_every=2, overlap=True)
    step = cj.per_worker(lambda x, state, g, t: algorithm.update(g, state, x, t), where, ["t"], donate=False)
    first = jnp.asarray(100 * rng.normal(size=256), jnp.float32)
    now, state = cj.copies(lambda: (first, algorithm.init(first)), where)
    for t in range(4):
        x, reference, grads = np.asarray(now), np.asarray(state.reference), rng.normal(size=now.shape).astype("f4")
        unit = np.maximum(np.abs(x - reference).max(1, keepdims=True) / 7, 1e-30)
        sent = np.round((x - reference) / unit) * unit
        expected = x + pool.matrix(0) @ sent - sent - grads
        now, state = step(now, state, place(jnp.asarray(grads), where), jnp.int32(t))
        np.testing.assert_allclose(now, expected, atol=1e-3)
        if t % 2 == 1:
            reference = np.tile(expected.mean(0), (WORKERS, 1))
        np.testing.assert_allclose(state.reference, reference, atol=1e-3)


def test_a_reference_may_be_donated_beside_the_parameters():
    x = jnp.ones((1, 3))
    algorithm = cj.mix_relative(optax.sgd(0.1), cj.chain(), renew_every=2)
    step = cj.per_worker(lambda s: algorithm.update(s[0], s[1], s[0], 0), 1)
    params, state = step((x, algorithm.init(x)))
    assert params.tolist() == [[pytest.approx(0.9)] * 3]
    assert state.reference.tolist() == [[1.0] * 3]


def test_a_reference_leaves_what_stays_at_home_as_it_is():
    x = {"w": np.random.default_rng(0).normal(size=(WORKERS, 24)).astype(np.float32)}
    halves = cj.gossip(cj.topology.latin(WORKERS, 1), cj.by_size(2), np.array([[0, -1]]))
    algorithm = cj.mix_relative(optax.sgd(0.1), halves, renew_every=100)
    step = cj.per_worker(
        lambda x: algorithm.update({"w": 0 * x["w"]}, algorithm.init({"w": x["w"] / 3}), x, 0)[0], WORKERS
    )
    got = step(jax.tree.map(jnp.asarray, x))
    np.testing.assert_array_equal(got["w"][:, 12:], x["w"][:, 12:])
    assert np.abs(got["w"][:, :12] - x["w"][:, :12]).min() > 0


def test_adams_second_moments_are_not_rounded_to_zero():
    """A worker that has not seen a token yet would get its first moment alone, and step 10⁵ learning rates far."""
    for wire in ("int8", "float16"):
        with pytest.raises(
            ValueError, match=f"`momentum_mix` must keep the optimizer's small second moments, but '{wire}"
        ):
            cj.mix_with_momentum(optax.adam(1e-3), cj.crossover(2, wire=wire)).init(jnp.zeros(2))
    levels = cj.chain(cj.crossover(4, axis="fast"), cj.every(8, cj.crossover(2, axis="worker", wire="int8")))
    others = optax.contrib.prodigy(), optax.adagrad(0.1), optax.adadelta(0.1), optax.adan(0.1)
    for optimizer in (optax.adam(1e-3), *others):
        with pytest.raises(ValueError, match="must keep the optimizer's small second moments, but 'int8' rounds"):
            cj.mix_with_momentum(optimizer, levels).init(jnp.zeros(2))
    algorithm = cj.mix_with_momentum(optax.adam(1e-3), cj.crossover(2, wire="bfloat16"))
    step = cj.per_worker(lambda s, g, t: algorithm.update(g, s[1], s[0], t), 2, replicated="t")
    state, grads = cj.copies((jnp.zeros(2), algorithm.init(jnp.zeros(2))), 2), jnp.array([[1.0, 0.05], [1.0, 0.0]])
    for t in range(2):
        state = step(state, grads, t)
    assert abs(state[0]).max() < 0.0021
    cj.mix_with_momentum(optax.sgd(0.1, momentum=0.9), cj.crossover(2, wire="int8")).init(jnp.zeros(2))


def test_momentum_of_a_group_may_be_one_number_or_stay_at_home():
    pool, table = cj.topology.latin(WORKERS, 7), cj.topology.shuffle(7, 7)
    mix = cj.gossip(pool, cj.by_size(7), table, leaves=lambda name: name != "home")
    params = {"home": jnp.zeros(30), "scale": jnp.zeros(()), "w": jnp.zeros(40)}
    groups = optax.partition(dict.fromkeys(params, optax.sgd(0.1, momentum=0.9)), {name: name for name in params})
    algorithm, i = cj.mix_with_momentum(groups, mix), np.arange(8.0, dtype=np.float32)
    step = cj.per_worker(lambda s, i: algorithm.update(jax.tree.map(lambda x: x + i, s[0]), s[1], s[0], 0), WORKERS)
    _, state = step(cj.copies((params, algorithm.init(params)), WORKERS), i)
    found = {name: state.inner_states[name].inner_state[0].trace[name] for name in params}
    np.testing.assert_allclose(found["scale"], pool.matrix(table[0, 0]) @ i, rtol=1e-6)
    np.testing.assert_array_equal(found["home"][:, 0], i)


def test_momentum_can_be_shared_where_there_is_some():
    with pytest.raises(ValueError, match="`optimizer` must keep momentum in the shape of the parameters"):
        cj.mix_with_momentum(optax.sgd(0.1), cj.crossover(WORKERS)).init({"w": jnp.zeros(3)})


@pytest.mark.each_value_once
@pytest.mark.parametrize("where", ["mesh", "simulated"])
@pytest.mark.parametrize("segments", [1, 3])
def test_push_sum_is_numpys_on_a_pool_that_keeps_only_mass_with_decay_on_the_unbiased_parameters(where, segments):
    where = mesh() if where == "mesh" else WORKERS
    pool, cut = cj.topology.pull(WORKERS, 4, seed=5).transpose(), cj.by_size(segments)
    assert pool.keeps_mass
    assert not pool.keeps_agreement
    table = cj.topology.sample(segments, 4, seed=1)
    decay, lr = 0.1, 0.05
    algorithm = cj.push_sum(optax.chain(optax.add_decayed_weights(decay), optax.sgd(lr)), pool, cut, table)
    rng = np.random.default_rng(0)
    x, target = rng.normal(size=(2, WORKERS, 9)).astype(np.float32).astype(np.float64)
    segment = cut.segment_of(x[0].astype(np.float32))
    weights = np.ones((segments, WORKERS))

    def step(s, target, t):
        z = algorithm.model(s[0], s[1])
        return algorithm.update(z - target, s[1], s[0], t)

    run = cj.per_worker(step, where, (2,))
    state = (jnp.asarray(x, jnp.float32), cj.copies(algorithm.init(jnp.zeros(9)), WORKERS))
    state = place(state, where)
    for t in range(60):
        state = run(state, place(np.float32(target), where), jnp.int32(t))
        z = x / weights[segment].T
        x = x - lr * ((z - target) + decay * z)
        for s in range(segments):
            w = pool.matrix(int(table[t, s]))
            x[:, segment == s] = w @ x[:, segment == s]
            weights[s] = w @ weights[s]
    np.testing.assert_allclose(state[0], x, rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(state[1].weights[0], weights, rtol=1e-5)


def test_push_sum_divides_each_row_by_the_weight_of_its_segment():
    """Cutting the columns of a matrix gives the same result as cutting each row as a vector."""
    pool, table = cj.topology.pull(WORKERS, 4, seed=5).transpose(), cj.topology.sample(3, 4, seed=1)
    x = np.random.default_rng(0).normal(size=(WORKERS, 4, 9)).astype(np.float32)

    def models(starts, cut):
        algorithm = cj.push_sum(optax.sgd(0.1), pool, cut, table)
        step = cj.per_worker(lambda x, s, t: algorithm.update(algorithm.model(x, s) - 1, s, x, t), WORKERS, (2,))
        model = cj.per_worker(algorithm.model, WORKERS)
        for x in starts:
            now, state = jnp.asarray(x), cj.copies(algorithm.init(x[0]), WORKERS)
            for t in range(5):
                now, state = step(now, state, jnp.int32(t))
            yield np.asarray(model(now, state))

    (found,) = models([x], cj.by_rows(3, align=1))
    for row, expected in enumerate(models(x.swapaxes(0, 1), cj.by_size(3))):
        np.testing.assert_allclose(found[:, row], expected, rtol=1e-5, atol=1e-6)


def test_push_sum_reaches_the_true_average_where_plain_mixing_does_not():
    tree = workers_apart()
    ((biased, model),) = mixed_only("push_sum", (80,), tree)
    jax.tree.map(
        lambda z, x: np.testing.assert_allclose(z, np.broadcast_to(x.mean(0), x.shape), atol=1e-4), model, tree
    )
    assert cj.consensus_distance(biased) > 0.1


@pytest.mark.parametrize("wire", ["bfloat16", "int8"])
def test_push_sum_in_a_narrow_wire_keeps_mass_and_weights_and_comes_to_the_true_average(wire):
    pool, table = cj.topology.pull(WORKERS, 4, seed=1).transpose(), cj.topology.cycle(1, 4)
    x = np.random.default_rng(0).normal(size=(WORKERS, 256)).astype(np.float32)
    algorithms = [cj.push_sum(optax.sgd(0.0), pool, cj.whole(), table, wire=each) for each in (None, wire)]
    models, weights = [], []
    for algorithm in algorithms:
        step = cj.per_worker(lambda x, s, t, a=algorithm: a.update(0 * x, s, x, t), WORKERS, (2,))
        now, state = jnp.asarray(x), cj.copies(algorithm.init(jnp.asarray(x[0])), WORKERS)
        for t in range(80):
            now, state = step(now, state, jnp.int32(t))
        np.testing.assert_allclose(now.sum(0), x.sum(0), atol=1e-4)
        models.append(cj.per_worker(algorithm.model, WORKERS)(now, state))
        weights.append(state.weights)
    np.testing.assert_array_equal(*weights)
    assert np.abs(np.asarray(models[0]) - x.mean(0)).max() < 1e-5
    # A message is rounded relative to its largest value. The weight biases that value: it is at most `largest`.
    largest = np.asarray(weights[0]).max() * np.abs(x.mean(0)).max()
    step_of_wire = {"bfloat16": 2**-8, "int8": 1 / 127}[wire] * largest
    smallest = np.asarray(weights[0]).min()
    assert 0 < np.abs(np.asarray(models[1]) - x.mean(0)).max() < 2 * step_of_wire / smallest


def test_sgp_on_the_exponential_graph_keeps_no_weights_because_they_stay_one():
    pool, table = cj.topology.exponential(WORKERS, 2), cj.topology.cycle(1, 2)
    with_weights = cj.push_sum(optax.sgd(0.1), pool, cj.whole(), table)
    without = cj.sgp(optax.sgd(0.1), WORKERS, peers=2)
    x = workers_apart()["head"]["w"]
    states = []
    for algorithm in (with_weights, without):
        step = cj.per_worker(lambda s, t, a=algorithm: a.update(a.model(*s), s[1], s[0], t), WORKERS, (1,))
        state = (jnp.asarray(x), cj.copies(algorithm.init(jnp.asarray(x[0])), WORKERS))
        for t in range(7):
            state = step(state, jnp.int32(t))
        states.append(state)
    # Two programs round differently, and some values near 0.003 are what is left of sums of values near 0.3.
    np.testing.assert_allclose(states[0][0], states[1][0], rtol=1e-6, atol=1e-8)
    np.testing.assert_allclose(states[0][1].weights, 1.0, rtol=1e-6)
    assert not jax.tree.leaves(states[1][1])


def test_sgp_refuses_a_pool_that_keeps_only_agreement():
    """Plain mixing on it would move the average."""
    with pytest.raises(ValueError, match="`pool` must keep mass"):
        cj.sgp(optax.sgd(0.1), 4, pool=cj.topology.pull(4, 4))


def one_round(algorithm, tree, t):
    """One update of all simulated workers with gradients `x − 1` at step t."""
    state = cj.copies(algorithm.init(jax.tree.map(lambda x: jnp.asarray(x[0]), tree)), WORKERS)
    step = cj.per_worker(
        lambda s, t: algorithm.update(jax.tree.map(lambda x: x - 1, s[0]), s[1], s[0], t), WORKERS, replicated=(1,)
    )
    return step((jax.tree.map(jnp.asarray, tree), state), jnp.int32(t))[0]


def test_the_papers_algorithm_draws_from_its_balanced_pool_independently():
    tree = workers_apart()
    cut = cj.by_module(jax.tree.map(lambda x: x[0], tree))
    got = one_round(cj.crossover_sgd_paper(optax.sgd(0.1), WORKERS, cut, pool_size=5, seed=3), tree, 7)
    stepped = jax.tree.map(lambda x: x - 0.1 * (x - 1), tree)
    expected = mix_by_matrices(stepped, 7, cj.topology.balanced(WORKERS, 5, 3), cut, cj.topology.sample(2, 5, seed=3))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), got, expected)


def test_d_psgd_mixes_the_parameters_before_the_update_and_the_optimizer_sees_them_unmixed():
    tree = workers_apart()
    decayed = optax.chain(optax.add_decayed_weights(0.5), optax.sgd(0.1))
    got = one_round(cj.d_psgd(decayed, WORKERS), tree, 0)
    mixed = mix_by_matrices(tree, 0, cj.topology.ring(WORKERS), cj.whole(), cj.topology.cycle(1, 1))
    expected = jax.tree.map(lambda m, x: m - 0.1 * ((x - 1) + 0.5 * x), mixed, tree)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), got, expected)


def test_every_segment_in_its_own_phase_averages_exactly_after_one_pass():
    ((after, _),) = mixed_only("phases", (3,), workers_apart())
    jax.tree.map(lambda x: np.testing.assert_allclose(x, np.broadcast_to(x.mean(0), x.shape), atol=1e-6), after)


@pytest.mark.parametrize(("wire", "tolerance"), [(None, 1e-6), ("int8", 0.02)])
def test_two_steps_of_multi_gossip_average_64_workers_up_to_the_wire(wire, tolerance):
    x = np.random.default_rng(0).uniform(-1, 1, size=(64, 600)).astype(np.float32)
    mix = jax.jit(jax.vmap(cj.multi_gossip(64, wire=wire), in_axes=(0, None), axis_name="worker"))
    once = mix(x, 5)
    assert np.abs(once - x.mean(0, keepdims=True)).max() > 0.3
    assert np.abs(mix(once, 6) - x.mean(0, keepdims=True)).max() < tolerance


def test_the_seed_draws_pool_and_table_and_a_cut_keeps_its_channels():
    tree = workers_apart()
    rounds = [one_round(cj.crossover_sgd(optax.sgd(0.1), WORKERS, seed=seed), tree, 0) for seed in (0, 0, 1)]
    jax.tree.map(np.testing.assert_array_equal, rounds[0], rounds[1])
    assert any(np.any(a != b) for a, b in zip(*map(jax.tree.leaves, rounds[1:]), strict=True))
    expected = mix_by_matrices(
        jax.tree.map(lambda x: x - 0.1 * (x - 1), tree),
        0,
        cj.topology.latin(WORKERS, 7, 1),
        cj.by_size(7),
        cj.topology.shuffle(7, 7, seed=1),
    )
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), rounds[2], expected)
    for segments in (4, 6, 8, 12):
        assert cj.crossover(WORKERS, cut=cj.by_size(segments)).can_overlap
    with pytest.raises(ValueError, match="got 13: take 12 or 14"):  # there are 7 shifts, and none of 4 to 7 divides 13
        cj.crossover(WORKERS, cut=cj.by_size(13))


def test_push_sum_weights_stay_at_home_with_their_segment_and_are_float64_under_x64():
    pool, table = cj.topology.pull(WORKERS, 4, seed=5).transpose(), cj.topology.stream(2, 4, every=2, period=16)
    with jax.enable_x64(True):
        algorithm = cj.push_sum(optax.sgd(0.0), pool, cj.by_size(2), table)
        x = np.random.default_rng(0).normal(size=(WORKERS, 6))
        state = (jnp.asarray(x), cj.copies(algorithm.init(jnp.zeros(6)), WORKERS))
        step = cj.per_worker(lambda s, t: algorithm.update(jnp.zeros(6), s[1], s[0], t), WORKERS, (1,))
        weights = np.ones((2, WORKERS))
        for t in range(9):
            state = step(state, jnp.int32(t))
            for s, p in enumerate(table[t]):
                weights[s] = pool.matrix(p) @ weights[s] if p >= 0 else weights[s]
        assert state[1].weights.dtype == np.float64
        np.testing.assert_allclose(state[1].weights[3], weights, rtol=1e-12)


def test_extra_arguments_reach_the_optimizer():
    plateau = optax.chain(optax.sgd(1.0), optax.contrib.reduce_on_plateau(factor=0.5, patience=1))
    for tx in (cj.as_optax(cj.crossover_sgd(plateau, WORKERS)), cj.as_optax(cj.allreduce_sgd(plateau))):
        step = cj.per_worker(lambda s, tx=tx: tx.update(s[0], s[1], s[0], value=jnp.float32(3)), WORKERS)
        step(cj.copies((jnp.zeros(40), tx.init(jnp.zeros(40))), WORKERS))


BACKTRACKING = optax.chain(optax.sgd(1.0), optax.scale_by_backtracking_linesearch(5, store_grad=True))


@pytest.mark.parametrize(
    "algorithm",
    [
        cj.crossover_sgd(optax.lbfgs(), 4),
        cj.mix_during(BACKTRACKING, cj.crossover(4)),
        cj.mix_with_momentum(BACKTRACKING, cj.crossover(4)),
        cj.mix_relative(BACKTRACKING, cj.crossover(4), 2),
        cj.outer(BACKTRACKING, None, cj.average(), every=2),
        elastic(BACKTRACKING, cj.crossover(4)),
    ],
    ids=["lbfgs", "during", "with momentum", "relative", "outer", "elastic"],
)
def test_after_an_exchange_a_line_search_starts_from_a_new_gradient(algorithm):
    """The loop of optax's pages reuses what the search has stored. The oracle computes loss and gradient itself."""
    tx, after = cj.as_optax(algorithm), []
    for of in (optax.value_and_grad_from_state, lambda f: lambda x, state: jax.value_and_grad(f)(x)):

        def step(state, target):
            loss = lambda x: jnp.sum(jnp.cosh(x - target))
            value, grad = of(loss)(state[0], state=state[1])
            updates, inner = tx.update(grad, state[1], state[0], value=value, grad=grad, value_fn=loss)
            return optax.apply_updates(state[0], updates), inner

        run, state = cj.per_worker(step, 4), cj.copies((jnp.ones(6), tx.init(jnp.ones(6))), 4)
        for _ in range(5):
            state = run(state, jnp.arange(4.0))
        after.append(state[0])
    np.testing.assert_allclose(*after, rtol=1e-5, atol=1e-5)


def test_an_all_reduce_refuses_optimizers_whose_steps_differ_between_workers():
    """Only gradients are averaged, so nothing would bring the workers together again."""
    for optimizer in (optax.chain(optax.add_noise(0.01, 0.55, key=0), optax.sgd(0.1)), optax.lbfgs()):
        for axis in (None, "fast"):
            with pytest.raises(ValueError, match=r"must take the same step on all workers, .*: use `local_sgd\(opt"):
                cj.allreduce_sgd(optimizer, axis).init(jnp.zeros(3))
        cj.local_sgd(optimizer).init(jnp.zeros(3))
    cj.allreduce_sgd(optax.lbfgs(linesearch=None)).init(jnp.zeros(3))


def test_bounds_of_an_optimizer_hold_after_mixing_but_not_during():
    """The first worker's own step would end below 0, so optax gives the update −1, which ends at 0."""
    optimizer, x = optax.chain(optax.sgd(1.0), optax.keep_params_nonnegative()), jnp.array([1.0, 0.0])
    for order, right in ((cj.mix_after, [0.0, 0.0]), (cj.mix_during, [-0.5, 0.5])):
        algorithm = order(optimizer, cj.average())
        step = cj.per_worker(lambda x, g, a=algorithm: a.update(g, a.init(x), x, 0)[0], 2, donate=False)
        assert step(x, jnp.array([3.0, 0.0])).tolist() == right


def test_a_worker_that_skips_a_bad_gradient_inside_the_algorithm_still_exchanges():
    tx = cj.as_optax(cj.crossover_sgd(optax.apply_if_finite(optax.sgd(0.1), 3), WORKERS))
    step = cj.per_worker(lambda s, g: tx.update(g, s[1], s[0]), mesh())
    state = cj.copies((jnp.ones(40), tx.init(jnp.ones(40))), mesh())
    grads = jnp.ones((WORKERS, 40)).at[3].set(jnp.nan)
    updates, _ = step(state, place(grads, mesh()))
    assert np.isfinite(updates).all()
    assert len(np.unique(np.asarray(updates).round(6))) > 1


def test_mistakes_are_one_sentence():
    with pytest.raises(ValueError, match="`num_workers` must be at least 1, got 0"):
        cj.crossover_sgd(optax.sgd(0.1), 0)
    with pytest.raises(ValueError, match="`pool` must be for `num_workers` = 4 workers, got one for 8"):
        cj.crossover_sgd(optax.sgd(0.1), 4, pool=cj.topology.latin(8, 2))
    for unbound in (
        lambda: cj.every(2, cj.average())(jnp.zeros(2), 0),
        lambda: pushed(optax.sgd(0.1), 8, None).model(jnp.zeros(2), PushSumState((), jnp.ones((1, 8)))),
    ):
        with pytest.raises(ValueError, match="axis 'worker' is not bound"):
            unbound()
    with pytest.raises(ValueError, match="`pool` must keep mass"):
        cj.push_sum(optax.sgd(0.1), cj.topology.pull(8, 2), cj.whole(), cj.topology.cycle(1, 2))
    with pytest.raises(ValueError, match="`algorithm` must train its parameters as they are"):
        cj.as_optax(pushed(optax.sgd(0.1), 8, None))
    tx = cj.as_optax(cj.allreduce_sgd(optax.sgd(0.1)))
    with pytest.raises(ValueError, match="`params` must be passed to `update`"):
        tx.update({}, tx.init({}))
