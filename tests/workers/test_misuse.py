"""Silent mistakes of users: each raises an error of one sentence, or does what the user meant."""

import dataclasses
import pathlib
import subprocess
import sys
import warnings
from functools import partial

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._base.leaves import flatten
from crossover_jax.costs.traced import wire_bytes
from crossover_jax.exchange.wire import MAX_INTEGER, Wire
from tests.cases import slow_except

ROOT = pathlib.Path(__file__).parents[2]
WORKERS = 8
SGD = optax.sgd(0.1, momentum=0.9)


def mesh(inner=None):
    return cj.make_mesh(
        WORKERS, inner, devices=jax.devices()[: WORKERS * np.prod([*(inner or {}).values()], dtype=int)]
    )


def places():
    return [WORKERS, mesh()]


# --- what travels


LORA = {"base": jnp.zeros((1000, 100)), "lora": {"a": jnp.zeros((100, 4)), "b": jnp.zeros((4, 100))}}


@pytest.mark.parametrize(
    "make", [lambda leaves: cj.crossover(WORKERS, leaves=leaves), lambda leaves: cj.average(leaves=leaves)]
)
def test_a_filter_that_chooses_nothing_is_refused(make):
    with pytest.raises(
        ValueError, match=r"`leaves` must choose at least one .* The names are 'base', 'lora/a', 'lora/b'"
    ):
        cj.per_worker(make(lambda name: "lorra" in name), WORKERS, (1,))(cj.copies(LORA, WORKERS), jnp.int32(0))


@pytest.mark.parametrize(
    "combine",
    [
        lambda mix: mix,
        lambda mix: cj.repeat(2, mix),
        lambda mix: cj.chain(mix, mix),
        lambda mix: cj.every(1, mix),
    ],
)
def test_a_reference_is_renewed_for_what_travels_only(combine):
    """Only adapters are sent, however mixes are combined. The average adds 4 (n − 1)/n · 2 · 800 bytes per step."""
    mix = combine(cj.crossover(WORKERS, leaves=lambda name: name.startswith("lora")))
    algorithm = cj.mix_relative(SGD, mix, renew_every=1)
    state = jax.eval_shape(algorithm.init, LORA)
    sent = wire_bytes(lambda x, s: algorithm.update(x, s, x, 0), LORA, state, num_workers=WORKERS)
    exchanged = wire_bytes(lambda x: mix(x, 0), LORA, num_workers=WORKERS)
    assert sent == exchanged + 800 * 4 * 2 * 7 / 8
    assert sent < 20_000


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Attention:
    query: jax.Array
    value: jax.Array


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Only:
    value: jax.Array


def test_a_field_named_value_keeps_its_name_and_a_variable_of_nnx_has_none():
    names, _, _ = flatten({"attention": Attention(jnp.zeros(1), jnp.zeros(1)), "only": Only(jnp.zeros(2))})
    assert names == ["attention/query", "attention/value", "only/value"]
    names, leaves, treedef = flatten(nnx.state(nnx.Linear(2, 3, rngs=nnx.Rngs(0))))
    assert names == ["bias", "kernel"]
    assert [x.shape for x in jax.tree.leaves(treedef.unflatten(leaves))] == [(3,), (2, 3)]


# --- poor mixing


@pytest.mark.parametrize("num_workers", [8, 16, 64, 100])
@pytest.mark.parametrize("cut", [cj.by_size, cj.by_rows])
def test_any_number_of_segments_mixes_or_is_refused(num_workers, cut):
    best = cj.topology.contraction(cj.topology.latin(num_workers, cj.topology.advised_pool_size(num_workers))).worst
    for segments in range(1, 40):
        try:
            mix = cj.crossover(num_workers, cut=cut(segments))
        except ValueError:  # tests/topology/test_random.py follows the advice in this error
            continue
        size = cj.topology.advised_pool_size(num_workers, segments)
        worst = cj.topology.contraction(cj.topology.latin(num_workers, size)).worst
        assert np.log(worst) < 0.49 * np.log(best)
        assert mix.can_overlap == (segments % size == 0)


def test_hiding_behind_a_conditional_is_warned_of_where_it_is_asked_for():
    switch = cj.crossover(WORKERS, table=cj.topology.sample)
    for mix in (switch, cj.every(2, cj.crossover(WORKERS)), cj.chain(cj.average(), switch), cj.repeat(2, switch)):
        with pytest.warns(UserWarning, match="`mix` compiles to a conditional, so `mix_during` hides nothing"):
            cj.mix_during(SGD, mix)
        with pytest.warns(UserWarning, match="`mix` compiles to a conditional, so `overlap` hides nothing"):
            cj.mix_relative(SGD, mix, 3, overlap=True)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for mix in (cj.crossover(WORKERS), cj.repeat(3, cj.crossover(WORKERS)), cj.average(), lambda x, t: x):
            cj.mix_during(SGD, mix)


# --- narrow wires


POOLS = {
    "ring": cj.topology.ring(WORKERS),
    "complete": cj.topology.complete(WORKERS),
    "base": cj.topology.base(WORKERS, 2),
    "exponential": cj.topology.exponential(WORKERS, 2),
    "latin": cj.topology.latin(WORKERS, 4),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("wire", ["int4", "int8", "float16", "bfloat16"])
@pytest.mark.parametrize("pool", POOLS)
def test_what_is_positive_stays_positive_and_the_sum_holds(pool, wire):
    """Next to values of either sign, at any own share, for ten rounds. numpy sums in float64."""
    rng = np.random.default_rng(0)
    tree = {
        "nu": np.exp(rng.normal(size=(WORKERS, 3000)) * 6).astype(np.float32),
        "zero": np.where(rng.random((WORKERS, 700)) < 0.5, 0, rng.random((WORKERS, 700))).astype(np.float32),
        "w": rng.normal(size=(WORKERS, 333)).astype(np.float32),
    }
    mix = cj.gossip(POOLS[pool], cj.by_size(4), wire=wire)
    for where in places():
        step, mixed = cj.per_worker(mix, where, (1,)), jax.tree.map(jnp.asarray, tree)
        mixed = mixed if isinstance(where, int) else jax.device_put(mixed, NamedSharding(where, P("worker")))
        for t in range(10):
            mixed = step(mixed, jnp.int32(t))
            assert np.asarray(mixed["nu"]).min() > 0
            assert np.asarray(mixed["zero"]).min() >= 0
        for key, x in tree.items():
            np.testing.assert_allclose(
                np.asarray(mixed[key], np.float64).sum(0), x.astype(np.float64).sum(0), rtol=1e-4, atol=1e-4
            )


@pytest.mark.parametrize("wire", ["int4", "int8", "float16", "bfloat16", "float32"])
def test_a_message_rounded_towards_zero_lies_between_zero_and_its_value(wire):
    rng = np.random.default_rng(1)
    x = np.concatenate([rng.normal(size=1000) * 10.0 ** rng.integers(-30, 4, 1000), [0.0, -0.0, 127.0, 1.0, 65504.0]])
    x = x.astype(np.float64 if wire == "float32" else np.float32)
    with jax.enable_x64(wire == "float32"):
        q = np.asarray(Wire(wire, toward_zero=True).quantize(jnp.asarray(x)), np.float64)
        nearest = np.asarray(Wire(wire).quantize(jnp.asarray(x)), np.float64)
    assert (np.abs(q) <= np.abs(x)).all()
    assert (q * x >= 0).all()
    block = np.abs(np.pad(x, (0, -len(x) % 256)).reshape(-1, 256)).max(1).repeat(256)[: len(x)]
    integers = MAX_INTEGER.get(wire)
    step = (
        block / integers
        if integers
        else np.maximum(np.abs(x) * float(jnp.finfo(wire).eps), float(jnp.finfo(wire).tiny))
    )
    assert (np.abs(q - x) <= 1.0001 * step).all()
    assert (np.abs(nearest - x) <= 0.5001 * step + (0 if integers else float(jnp.finfo(wire).tiny))).all()


@pytest.mark.each_value_once
@pytest.mark.parametrize("dtype", ["float64", "float32", "float16", "bfloat16"])
@pytest.mark.parametrize("wire", ["int4", "int8", "float16", "bfloat16", "float32"])
@pytest.mark.parametrize("pool", ["latin", "ring"])
def test_nothing_finite_becomes_infinite(pool, wire, dtype):
    """Tests the largest numbers of the leaf's dtype, of either sign, on all workers or on one."""
    with jax.enable_x64(True):
        largest = np.array(jnp.finfo(dtype).max, jnp.dtype(dtype))
        also = min(70000.0, float(largest))  # too large for float16
        x = np.tile(np.array([largest, -largest, also, 1, 0, 1e-6], jnp.dtype(dtype)), (WORKERS, 50))
        one = x.copy()
        one[1:, :150] = 0
        step = cj.per_worker(cj.gossip(POOLS[pool], cj.by_size(4), wire=wire), WORKERS, (1,))
        for tree in (x, one):
            mixed = jnp.asarray(tree)
            for t in range(3):
                mixed = step(mixed, jnp.int32(t))
                assert jnp.isfinite(mixed).all()
        if wire not in MAX_INTEGER:
            np.testing.assert_allclose(
                step(jnp.asarray(x), jnp.int32(0)).astype(float), x.astype(float), rtol=0.01, atol=1e-5
            )


def test_simulated_workers_average_the_largest_numbers_without_overflow():
    x = np.full((WORKERS, 300), np.finfo(np.float32).max)
    mixed = cj.per_worker(cj.gossip(POOLS["latin"], cj.by_size(4)), WORKERS, (1,))(x, jnp.int32(0))
    np.testing.assert_array_equal(mixed, x)


def test_a_number_that_is_not_finite_does_not_spoil_its_block_of_int8():
    x = np.ones((WORKERS, 512), np.float32)
    x[1, 3] = np.nan
    x[2, 400] = np.inf
    mixed = cj.per_worker(cj.gossip(POOLS["latin"], cj.whole(), cj.topology.cycle, wire="int8"), WORKERS, (1,))(
        x, jnp.int32(0)
    )
    wrong = ~np.isfinite(mixed)
    assert wrong.sum() == 2  # both where they were
    assert wrong[1, 3]
    assert wrong[2, 400]
    assert (np.abs(np.asarray(mixed)[~wrong]) <= 1.01).all()


# --- copies


class Constant(nnx.Module):
    def __init__(self):
        self.w = nnx.Param(jnp.arange(3.0))

    def __call__(self):
        return {"out": jnp.full(3, 3.0)}


def test_a_module_is_a_tree_though_it_can_be_called():
    for make, shape in ((Constant, (8, 3)), (lambda: eqx.nn.Linear(3, 4, key=jax.random.key(0)), (8, 4, 3))):
        for where in places():
            assert jax.tree.leaves(cj.copies(make(), where))[0].shape == shape
            assert jax.tree.leaves(cj.abstract_copies(make(), where))[0].shape == shape
            assert jax.tree.leaves(cj.copies(make, where))[0].shape == shape


@pytest.mark.parametrize(
    "make", [jax.random.key, jax.random.PRNGKey, lambda seed: jax.random.split(jax.random.key(seed), 3)]
)
def test_every_worker_draws_its_own_noise_and_one_alone_what_it_always_drew(make):
    tree = {"dropout": make(7), "w": jnp.ones(2), "n": jnp.arange(2)}
    drawn = [cj.copies(tree, where)["dropout"] for where in places()] + [cj.copies(lambda: tree, mesh())["dropout"]]
    raw = [np.asarray(jax.random.key_data(k) if jnp.issubdtype(k.dtype, jax.dtypes.prng_key) else k) for k in drawn]
    for other in raw[1:]:
        np.testing.assert_array_equal(raw[0], other)
    assert len(np.unique(raw[0].reshape(-1, 2), axis=0)) == raw[0].size // 2
    first = jax.random.key_data(make(7)) if jnp.issubdtype(make(7).dtype, jax.dtypes.prng_key) else make(7)
    np.testing.assert_array_equal(raw[0][0], first)
    cj.check_copies(cj.copies(tree, WORKERS))


@pytest.mark.parametrize("make", [jax.random.key, jax.random.PRNGKey])
def test_a_replicated_key_is_each_workers_own_alike_on_a_mesh_and_simulated(make):
    def step(x, keys):
        return x + jax.random.uniform(jax.random.fold_in(keys["dropout"], 3))

    got = [
        np.asarray(cj.per_worker(step, where, ("keys",), donate=False)(jnp.zeros(WORKERS), keys={"dropout": make(0)}))
        for where in places()
    ]
    np.testing.assert_array_equal(*got)
    assert len(np.unique(got[0])) == WORKERS
    assert got[0][0] == jax.random.uniform(jax.random.fold_in(make(0), 3))


def test_an_optimizer_that_draws_draws_apart():
    tx = optax.chain(optax.add_noise(1.0, 0.0, key=0), optax.sgd(1.0))
    algorithm = cj.mix_after(tx, cj.chain())
    state = cj.copies((jnp.zeros(5), algorithm.init(jnp.zeros(5))), WORKERS)
    moved = cj.per_worker(lambda s: algorithm.update(jnp.zeros(5), s[1], s[0], 0), WORKERS)(state)[0]
    assert len(np.unique(moved[:, 0])) == WORKERS


def test_tied_weights_are_refused_and_shared_arrays_are_not():
    class Tied(nnx.Module):
        def __init__(self):
            self.embed = nnx.Param(jnp.ones(3))
            self.head = self.embed

    for tree in (Tied(), (Tied(), jnp.zeros(2)), lambda: {"model": Tied()}):
        with pytest.raises(
            ValueError, match=r"stands twice in the tree, as .*: the copies of a tied weight would come"
        ):
            cj.copies(tree, WORKERS)
    model = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    with pytest.raises(ValueError, match=r"as '0/bias' and '1/model/bias': .* If the optimizer holds the model"):
        cj.copies((model, nnx.ModelAndOptimizer(model, SGD)), WORKERS)
    zeros = jnp.zeros(3)
    cj.copies({"a": zeros, "b": zeros, "c": (zeros, zeros)}, WORKERS)
    cj.copies(nnx.split(Tied())[1], WORKERS)
    layer = eqx.nn.Linear(2, 2, key=jax.random.key(0))
    cj.copies([layer, layer], WORKERS)  # Equinox keeps separate weights for a layer used twice


def test_a_leaf_that_is_no_array_is_named():
    with pytest.raises(ValueError, match=r"leaf 'layers/1' must be an array, got .*: keep what is no array out"):
        cj.copies({"layers": [jnp.ones(3), jax.nn.relu]}, WORKERS)


def test_counters_that_begin_as_a_python_number_compile_once():
    state = cj.copies({"step": 0, "flag": True, "scale": 1.0}, WORKERS)
    assert not any(x.weak_type for x in jax.tree.leaves(state))
    step = cj.per_worker(lambda s: {**s, "step": s["step"] + 1, "scale": s["scale"] * 2}, WORKERS)
    for _ in range(3):
        state = step(state)
    assert step._cache_size() == 1


# --- dtypes


def test_integer_leaves_and_flags_pass_through_as_optax_and_counts_are_one_dtype():
    params = {"w": jnp.ones(20), "table": jnp.arange(5), "flag": jnp.array(True)}
    tx = cj.as_optax(cj.crossover_sgd(optax.sgd(0.1), WORKERS))

    def step(state):
        grads = jax.tree.map(jnp.zeros_like, state[0])
        updates, inner = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), inner

    for where in places():
        run, state = cj.per_worker(step, where), cj.copies((params, tx.init(params)), where)
        for _ in range(3):
            state = run(state)
        assert run._cache_size() == 1
        np.testing.assert_array_equal(state[0]["table"], np.tile(np.arange(5), (WORKERS, 1)))
        assert state[0]["table"].dtype == jnp.int32
        assert state[0]["flag"].all()


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_narrow_parameters_keep_their_dtype_in_loops_that_add_by_themselves(dtype):
    tx = cj.as_optax(cj.crossover_sgd(optax.sgd(0.1, momentum=0.9), WORKERS))
    algorithm = cj.crossover_sgd(optax.sgd(0.1, momentum=0.9), WORKERS)
    x = jax.random.normal(jax.random.key(0), (WORKERS, 60)).astype(dtype)

    def step(state, t):
        updates, inner = tx.update(state[0] / 7, state[1], state[0])
        return jax.tree.map(lambda p, u: p + u, state[0], updates), inner

    def exact(state, t):
        return algorithm.update(state[0] / 7, state[1].algorithm, state[0], t)

    init = cj.copies(tx.init(x[0]), WORKERS)
    expected = cj.per_worker(exact, WORKERS, (1,), donate=False)((x, init), jnp.int32(0))[0]
    run, state = cj.per_worker(step, WORKERS, (1,)), (x, init)
    for t in range(3):
        state = run(state, jnp.int32(t))
        if t == 0:
            larger = np.maximum(
                np.abs(np.asarray(expected, np.float32)),
                np.abs(np.asarray(jax.random.normal(jax.random.key(0), (WORKERS, 60)))),
            )
            apart = np.abs(np.asarray(state[0], np.float32) - np.asarray(expected, np.float32))
            assert (apart <= larger * float(jnp.finfo(dtype).eps)).all()
    assert state[0].dtype == dtype
    assert run._cache_size() == 1


ALL = {
    "after": lambda: cj.crossover_sgd(SGD, WORKERS),
    "during": lambda: cj.mix_during(SGD, cj.crossover(WORKERS)),
    "with momentum": lambda: cj.mix_with_momentum(SGD, cj.crossover(WORKERS)),
    "int8": lambda: cj.mix_after(SGD, cj.repeat(3, cj.crossover(WORKERS, wire="int8"))),
    "int8 on a ring": lambda: cj.mix_after(SGD, cj.gossip(cj.topology.ring(WORKERS), cj.by_size(2), wire="int8")),
    "bfloat16": lambda: cj.crossover_sgd(SGD, WORKERS, wire="bfloat16"),
    "float16": lambda: cj.crossover_sgd(SGD, WORKERS, wire="float16"),
    "relative": lambda: cj.mix_relative(SGD, cj.crossover(WORKERS), 2),
    "rounded average": lambda: cj.mix_relative(SGD, cj.average(wire="int4"), 2),
    "every": lambda: cj.mix_after(SGD, cj.every(2, cj.crossover(WORKERS))),
    "sgp": lambda: cj.sgp(SGD, WORKERS),
    "push-sum": lambda: cj.sgp(SGD, WORKERS, pool=cj.topology.pull(WORKERS, 3).transpose()),
    "paper": lambda: cj.crossover_sgd_paper(SGD, WORKERS, cj.by_size(3), pool_size=4),
    "d_psgd": lambda: cj.d_psgd(SGD, WORKERS),
    "allreduce": lambda: cj.allreduce_sgd(SGD),
    "local sgd": lambda: cj.local_sgd(SGD, 2),
    "rows": lambda: cj.crossover_sgd(SGD, WORKERS, cut=cj.by_rows(7, align=2)),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("name", ALL)
def test_every_algorithm_runs_under_strict_dtype_promotion(name, dtype):
    algorithm, x = ALL[name](), jnp.ones((WORKERS, 70), dtype)
    with jax.numpy_dtype_promotion("strict"):
        state = (x, cj.copies(algorithm.init(x[0]), WORKERS))
        cj.per_worker(lambda s, t: algorithm.update(s[0], s[1], s[0], t), WORKERS, (1,))(state, jnp.int32(0))


# --- optimizers


KEEPERS = {
    "schedule free": lambda: optax.contrib.schedule_free(optax.sgd(0.1), 0.1),
    "schedule free adamw": lambda: optax.contrib.schedule_free_adamw(0.1),
    "in a chain": lambda: optax.chain(optax.clip(1.0), optax.contrib.schedule_free_sgd(0.1)),
}
OTHERS = {
    "adam": lambda: optax.adam(0.1),
    "lion": lambda: optax.lion(0.1),
    "prodigy, which remembers the first parameters": lambda: optax.contrib.prodigy(0.1),
    "prodigy, with a reader of the loss": lambda: optax.chain(
        optax.contrib.prodigy(0.1), optax.contrib.reduce_on_plateau()
    ),
    "prodigy at every fourth step": lambda: optax.MultiSteps(optax.contrib.prodigy(0.1), 4).gradient_transformation(),
    "lbfgs, which remembers the last ones": lambda: optax.lbfgs(linesearch=None),
    "dog, which remembers how far they went": lambda: optax.contrib.dog(1.0),
    "adafactor": lambda: optax.adafactor(0.1),
    "muon": lambda: optax.contrib.muon(0.1),
}


@pytest.mark.parametrize("name", slow_except(KEEPERS, "in a chain"))
def test_an_optimizer_that_moves_parameters_of_its_own_travels_whole_or_not_at_all(name):
    params, optimizer = {"w": jnp.ones((3, 20)), "b": jnp.ones(20)}, KEEPERS[name]()
    mix = cj.crossover(WORKERS)
    for make in (
        cj.mix_after,
        cj.mix_during,
        lambda o, m: cj.mix_relative(o, m, 3),
        lambda o, m: cj.sgp(o, WORKERS, pool=cj.topology.pull(WORKERS, 2).transpose()),
    ):
        with pytest.raises(ValueError, match=r"must not move parameters of its own, .*z/b' of its"):
            make(optimizer, mix).init(params)
        with pytest.raises(ValueError, match="use `mix_with_momentum`"):
            jax.jit(make(optimizer, mix).init)(params)
    algorithm = cj.mix_with_momentum(optimizer, cj.repeat(3, mix))
    grads = jax.tree.map(lambda x: jnp.broadcast_to(jnp.arange(8.0).reshape(8, *[1] * x.ndim), (8, *x.shape)), params)
    state, step = (
        cj.copies((params, algorithm.init(params)), WORKERS),
        cj.per_worker(lambda s, g, t: algorithm.update(g, s[1], s[0], t), WORKERS, (2,)),
    )
    apart = []
    for t in range(30):
        state = step(state, grads, jnp.int32(t))
        apart.append(float(cj.consensus_distance(state)))
    assert apart[-1] < 2 * max(apart[:10])


@pytest.mark.parametrize("optimizer", [optax.contrib.cocob(), optax.chain(optax.clip(1.0), optax.contrib.madgrad(0.1))])
def test_an_optimizer_that_undoes_exchanges_is_refused(optimizer):
    """Their next point is x₀ plus a function of the worker's own gradients, wherever an exchange has moved it."""
    with pytest.raises(ValueError, match=r"must not move parameters of its own.*: use `mix_with_momentum`"):
        cj.crossover_sgd(optimizer, WORKERS).init({"w": jnp.ones(20)})


@pytest.mark.parametrize("name", OTHERS)
def test_other_optimizers_are_taken(name):
    cj.crossover_sgd(OTHERS[name](), WORKERS).init({"w": jnp.ones((3, 20)), "b": jnp.ones(20), "scale": jnp.ones(())})


def test_multi_steps_hands_on_what_its_optimizer_reads():
    optimizer = optax.MultiSteps(optax.chain(optax.sgd(1.0), optax.contrib.reduce_on_plateau()), 2)
    for inner in (optimizer, optimizer.gradient_transformation()):
        tx, x = cj.as_optax(cj.local_sgd(inner)), jnp.ones(5)
        step = jax.vmap(lambda g: tx.update(g, tx.init(x), x, value=3.0)[0], axis_name="worker")
        np.testing.assert_array_equal(step(jnp.ones((WORKERS, 5))), 0)


def test_lookahead_takes_parameters_some_of_which_are_none():
    found = []
    for more in ({}, {"activation": None}):
        tx = cj.as_optax(cj.crossover_sgd(optax.lookahead(optax.sgd(0.1), 2, 0.5), WORKERS))

        def step(state, target):
            params, inner = state
            grads = {name: None if x is None else x - target for name, x in params.fast.items()}
            updates, inner = tx.update(grads, inner, params)
            return optax.apply_updates(params, updates), inner

        params = optax.LookaheadParams.init_synced({"w": jnp.ones(20)} | more)
        state, run = cj.copies((params, tx.init(params)), WORKERS), cj.per_worker(step, WORKERS)
        for _ in range(3):
            state = run(state, jnp.arange(8.0))
        found.append(state[0].fast["w"])
    assert np.abs(found[0] - 1).max() > 0.1
    np.testing.assert_array_equal(*found)


FROZEN = {
    "masked": lambda: optax.masked(optax.adam(0.1), {"head": True, "body": False}),
    "multi_transform": lambda: optax.multi_transform(
        {"a": optax.adam(0.1), "b": optax.set_to_zero()}, {"head": "a", "body": "b"}
    ),
    "in a chain": lambda: optax.chain(
        optax.masked(optax.scale_by_adam(), {"head": True, "body": False}), optax.trace(0.9)
    ),
}


@pytest.mark.parametrize("name", FROZEN)
def test_the_momentum_of_what_is_trained_travels_where_the_rest_is_frozen(name):
    params = {"head": {"w": jnp.ones(30), "b": jnp.ones(8)}, "body": {"w": jnp.ones(40)}}
    algorithm = cj.mix_with_momentum(FROZEN[name](), cj.average())
    grads = jax.tree.map(lambda x: jnp.broadcast_to(jnp.arange(8.0).reshape(8, *[1] * x.ndim), (8, *x.shape)), params)
    state = cj.copies((params, algorithm.init(params)), WORKERS)
    params, state = cj.per_worker(lambda s, g: algorithm.update(g, s[1], s[0], 0), WORKERS)(state, grads)
    floats = [x for x in jax.tree.leaves(state) if jnp.issubdtype(x.dtype, jnp.floating)]
    assert len(floats) == (7 if name == "in a chain" else 4)
    for x in floats:
        np.testing.assert_allclose(x, np.tile(x[:1], (WORKERS, 1)), rtol=1e-6)  # all of it was averaged
    with pytest.raises(ValueError, match="must keep momentum in the shape of the parameters that it trains"):
        cj.mix_with_momentum(optax.masked(optax.sgd(0.1), {"head": True, "body": False}), cj.average()).init(params)


# --- loops


class Net(nnx.Module):
    def __init__(self):
        self.linear = nnx.Linear(3, 2, rngs=nnx.Rngs(0))
        self.norm = nnx.BatchNorm(2, rngs=nnx.Rngs(0))

    def __call__(self, x):
        return self.norm(self.linear(x))


@nnx.jit
def nnx_step(model, optimizer, x):
    loss, grads = nnx.value_and_grad(lambda model: (model(x) ** 3).mean())(model)
    optimizer.update(model, grads)
    return loss


def nnx_objects():
    model = Net()
    return model, nnx.Optimizer(model, cj.as_optax(cj.crossover_sgd(optax.sgd(0.1), WORKERS)), wrt=nnx.Param)


def test_an_algorithm_where_an_optimizer_should_stand_says_what_makes_one():
    params = {"w": jnp.zeros(8)}
    tx = cj.crossover_sgd(SGD, WORKERS)
    with pytest.raises(ValueError, match=r"`step` must be given.* got None: .* put `as_optax\(algorithm\)`"):
        tx.update(params, tx.init(params), params)
    model = nnx.Linear(16, 4, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    with pytest.raises(ValueError, match=r"put `as_optax\(algorithm\)`"):
        optimizer.update(model, nnx.grad(lambda model: model(jnp.ones(16)).sum())(model))


def test_an_optimizer_made_for_the_copies_of_all_workers_is_refused():
    params, tx = cj.copies({"w": jnp.ones((3, 2))}, WORKERS), cj.as_optax(cj.local_sgd(SGD))
    step = cj.per_worker(lambda params, state: tx.update(params, state, params), WORKERS, donate=False)
    with jax.numpy_rank_promotion("allow"):
        with pytest.raises(
            ValueError, match=r"shape of their parameter, \(3, 2\), got \(8, 3, 2\): .* `copies\(tx\.init\(one_"
        ):
            step(params, cj.copies(tx.init(params), WORKERS))
        step(params, cj.copies(tx.init(cj.one_worker(params, 0)), WORKERS))
        for algorithm in (cj.mix_relative(optax.sgd(0.1), cj.average(), 2), cj.outer(SGD, None, cj.average(), every=2)):
            step = cj.per_worker(lambda params, state, a=algorithm: a.update(params, state, params, 1), WORKERS)
            with pytest.raises(ValueError, match=r"shape of their parameter, \(3, 2\), got \(8, 3, 2\): make the opt"):
                step(params, cj.copies(algorithm.init(params), WORKERS))


def test_an_algorithm_takes_a_whole_model_of_equinox():
    """The oracle is `as_optax`."""
    net, algorithm = eqx.nn.MLP(3, 1, 8, depth=1, key=jax.random.key(0)), cj.local_sgd(SGD)
    state = cj.as_optax(algorithm).init(eqx.filter(net, eqx.is_inexact_array))

    def step(net, state, x):
        grads = eqx.filter_grad(lambda net: (jax.vmap(net)(x) ** 2).mean())(net)
        updates, _ = cj.as_optax(algorithm).update(grads, state, net)
        return algorithm.update(grads, state.algorithm, net, 0)[0], eqx.apply_updates(net, updates)

    x = np.random.default_rng(0).normal(size=(WORKERS, 4, 3)).astype(np.float32)
    found, right = cj.per_worker(step, WORKERS, donate=False)(*cj.copies((net, state), WORKERS), x)
    assert jax.tree.structure(found) == jax.tree.structure(right)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), found, right)


NET = eqx.nn.MLP(3, 1, 8, depth=1, key=jax.random.key(0))
MATRICES = jax.tree.map(lambda x: eqx.is_array(x) and x.ndim == 2, NET)
OF_WHOLE_MODELS = {
    "after": lambda: cj.local_sgd(SGD),
    "during": lambda: cj.mix_during(optax.adam(0.1), cj.average()),
    "with momentum": lambda: cj.mix_with_momentum(SGD, cj.average()),
    "relative": lambda: cj.mix_relative(optax.sgd(0.1), cj.average(), 2),
    "outer": lambda: cj.outer(SGD, SGD, cj.average(), every=2),
    "gossip adam": lambda: cj.local_sgd(cj.gossip_adamw(0.1, 4)),
    "with a mask made before": lambda: cj.local_sgd(optax.masked(optax.adam(0.1), MATRICES)),
    "with labels made before": lambda: cj.mix_with_momentum(
        optax.partition({True: SGD, False: SGD}, lambda _: MATRICES), cj.average()
    ),
    "adafactor": lambda: cj.local_sgd(optax.adafactor(0.1)),
    "l-bfgs": lambda: cj.local_sgd(optax.lbfgs(linesearch=None)),
}


@pytest.mark.parametrize("name", slow_except(OF_WHOLE_MODELS, "with momentum", "outer", "with a mask made before"))
def test_a_state_may_be_made_from_a_whole_model_of_which_a_part_is_trained(name):
    """As Equinox freezes layers: their gradients are None. The oracle's state knows the trained part only."""
    net, tx, after = NET, cj.as_optax(OF_WHOLE_MODELS[name]()), []

    def without(tree, layer):
        return eqx.tree_at(lambda net: net.layers[0], tree, layer)

    def step(layer, net, state, x):
        grads = eqx.filter_grad(lambda net: (jax.vmap(net)(x) ** 2).mean())(net)
        updates, state = tx.update(without(grads, layer), state, net)
        return eqx.apply_updates(net, updates), state

    frozen = jax.tree.map(lambda x: None, net.layers[0])
    x = np.random.default_rng(0).normal(size=(4, 5, 3)).astype(np.float32)
    parts = [(net, frozen), (eqx.filter(net, eqx.is_array), frozen), (without(net, frozen), frozen), (net, None)]
    for part, layer in parts:
        run, state = cj.per_worker(partial(step, layer), 4, donate=(0, 1)), cj.copies((net, tx.init(part)), 4)
        for _ in range(4):
            state = run(*state, x)
        assert run._cache_size() == 1
        after.append(eqx.filter(state[0], eqx.is_array))
    np.testing.assert_array_equal(after[0].layers[0].weight, np.tile(net.layers[0].weight, (4, 1, 1)))
    assert np.abs(after[0].layers[1].weight - net.layers[1].weight[None]).min() > 0
    for other in after[1:]:
        jax.tree.map(np.testing.assert_array_equal, after[0], other)


def test_flags_in_the_copies_of_an_equinox_model_may_change():
    net = eqx.nn.Sequential([eqx.nn.Linear(3, 3, key=jax.random.key(0)), eqx.nn.Dropout(0.5)])
    copies = eqx.nn.inference_mode(cj.copies(net, 4))
    assert cj.consensus_distance(copies) == 0
    resized = cj.one_worker(cj.resize(copies, cj.overlap_matrix(4, 2)), 1)
    np.testing.assert_array_equal(resized.layers[0].weight, net.layers[0].weight)
    assert resized.layers[1].inference is True


@pytest.mark.parametrize("loop", ["scan", "while", "cond"])
def test_what_a_loop_writes_into_a_reference_may_differ_between_workers(loop):
    def step(x):
        total = jax.new_ref(jnp.zeros(()))

        def add(i):
            total[...] += x[i]
            return i + 1

        if loop == "scan":
            jax.lax.scan(lambda i, _: (add(i), None), 0, length=2)
        elif loop == "while":
            jax.lax.while_loop(lambda i: i < 2, add, 0)
        else:
            jax.lax.cond(jax.lax.psum(1, "worker") > 0, add, lambda i: i, 0)
        return jax.lax.cond(total[...] > 0, lambda x: jax.lax.pmean(x, "worker"), lambda x: x, x)

    with pytest.raises(ValueError, match="`psum` over axis 'worker' must not stand in a condition that differs"):
        cj.per_worker(step, WORKERS)(jnp.ones((WORKERS, 2)))


OF_ANOTHER_KIND = {
    "cj.mix_during(cj.crossover(8), adam)": "`optimizer` must be one of optax, as `optax.adam(1e-3)`, got Mix.",
    "cj.crossover_sgd(0.1, 8)": "`optimizer` must be one of optax, as `optax.adam(1e-3)`, got float.",
    "cj.mix_after(cj.sgp(adam, 8), cj.average())": "`optimizer` must be one of optax, as `optax.adam(1e-3)`, got Algo",
    "cj.outer(adam, 1, cj.average(), 4)": "`outer_optimizer` must be one of optax, as `optax.adam(1e-3)`, got int.",
    "cj.outer(1, adam, cj.average(), 4)": "`inner` must be one of optax, as `optax.adam(1e-3)`, got int.",
    "cj.diloco(0.1)": "`inner` must be one of optax, as `optax.adam(1e-3)`, got float.",
    "cj.diloco(adam, 8)": "`outer_optimizer` must be one of optax or None, got 8: leave out the number of workers, or",
    "cj.diloco(adam, cj.crossover(8))": "`outer_optimizer` must be one of optax, as `optax.adam(1e-3)`, got Mix.",
    "cj.diloco(adam, stream=1)": "`stream` must be True or False, got 1: with True, each step sends one",
    "cj.diloco(adam, stream=4)": "`stream` must be True or False, got 4",
    "cj.local_sgd(adam, 0)": "`local_steps` must be at least 1, got 0.",
    "cj.muon(0.1, {'w': np.ones((4, 4))})": "`roles` must be what `weight_roles(loss, params, batch)` gives, got dict.",
    "cj.muon_defaults({'w': cj.Role('head')}, {'w': np.ones(4)}, 9)": "`roles` must be what `weight_roles(loss, params",
    "cj.mix_after(cj.as_optax(cj.sgp(adam, 8)), cj.average()).init(np.ones(4))": "`optimizer` must not exchange itself",
    "cj.as_optax(cj.gossip_adamw(0.1, 8))": "`algorithm` must be one that exchanges, as `crossover_sgd(optimizer, n)`",
    "cj.mix_after(adam, 4)": "`mix` must be an exchange, as `crossover(8)`, got 4.",
    "cj.every(cj.crossover(8), 4)": "`k` must be an integer of at least 1, got Mix",
    "cj.crossover_sgd(adam, 8 / 2)": "`num_workers` must be an integer of at least 1, got 4.0.",
    "cj.make_mesh(1, {'device': 8 / 2})": "`device` must be an integer of at least 1, got 4.0.",
    "cj.average(8)": "`axis` must be a name, as 'worker', got 8: leave out the number of workers.",
    "cj.allreduce_sgd(adam, 8)": "`axis` must be a name, as 'worker', got 8: leave out the number of workers.",
    "cj.crossover(8, leaves='lora')": "`leaves` must be a function, as `lambda name: 'lora' in name`, got 'lora'.",
    "cj.average(leaves={'lora': True})": "`leaves` must be a function, as `lambda name: 'lora' in name`, got {'lora'",
    "cj.mix_with_momentum(adam, 8)": "`mix` must be an exchange, as `crossover(8)`, got 8.",
    "cj.crossover_sgd_paper(adam, 8, 4)": "`cut` must be a `Cut`, as `by_size(8)`, got 4.",
    "cj.crossover(8, cut=4)": "`cut` must be a `Cut`, as `by_size(8)`, got 4.",
    "cj.gossip(cj.topology.latin(8, 4), 8)": "`cut` must be a `Cut`, as `by_size(8)`, got 8.",
    "cj.per_worker(8, print)": "`workers` must be a mesh or an integer of at least 1",
    "cj.mean_over_workers({'b': np.ones(3), 'w': np.ones((4, 3))})": "got shapes (3,) of leaf 'b', (4, 3) of leaf 'w'",
    "cj.one_worker({'rate': 0.1}, 0)": "must have one leading axis of workers, got shapes () of leaf 'rate'",
}


def test_an_argument_of_another_kind_is_named():
    """In a separate process, because the type checker of the tests would raise first."""
    code = "import sys, numpy as np, optax, crossover_jax as cj\nadam = optax.adam(0.1)\nfor line in sys.argv[1:]:\n"
    code += "    try:\n        print('nothing', eval(line))\n    except (ValueError, Warning) as e:\n        print(e)"
    done = subprocess.run(
        [sys.executable, "-Werror::UserWarning:__main__", "-c", code, *OF_ANOTHER_KIND],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    for said, part in zip(done.stdout.splitlines(), OF_ANOTHER_KIND.values(), strict=True):
        assert part in said


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: cj.crossover(8, stream=True), "`stream` must be a number, got True: `stream=4`"),
        (lambda: cj.crossover_sgd(optax.sgd(1.0), 8, stream=True), "`stream` must be a number, got True"),
        (lambda: cj.local_sgd(optax.sgd(1.0), True), "`local_steps` must be a number, got True"),
        (lambda: cj.diloco(optax.sgd(1.0), delay=True), "`delay` must be a number, got True"),
        (lambda: cj.topology.stream(4, 4, True), "`every` must be a number, got True"),
    ],
)
def test_true_for_a_number_is_refused(call, message):
    with pytest.raises(ValueError, match=message):
        call()


def test_an_exchange_for_another_number_of_workers_says_which_number_to_pass():
    with pytest.raises(ValueError, match=r"`num_workers` of the exchange must be 4, as on axis 'worker', got 8\."):
        cj.per_worker(cj.crossover(8), 4, replicated=1)(jnp.zeros((4, 9)), 0)


@pytest.mark.parametrize("make", [cj.allreduce_sgd, lambda tx: cj.crossover_sgd(tx, WORKERS)], ids=["mean", "gossip"])
def test_copies_of_copies_are_refused(make):
    """As by a cell of a notebook that runs twice."""
    tx = cj.as_optax(make(optax.sgd(0.1)))
    state = cj.copies(cj.copies((jnp.ones(9), tx.init(jnp.ones(9))), WORKERS), WORKERS)
    with pytest.raises(ValueError, match=r"`state` must be of one worker, got 8: call `copies` once"):
        cj.per_worker(lambda state: tx.update(state[0], state[1], state[0]), WORKERS)(state)


def test_a_step_of_all_workers_is_not_taken_for_that_of_one():
    step = cj.per_worker(lambda state, x: (state, x), WORKERS, split="x")
    for again in (step, cj.in_place(step)):
        with pytest.raises(ValueError, match=r"`step` must be that of one worker, .*: call `per_worker` once"):
            cj.per_worker(again, WORKERS, split="x")


def test_a_number_of_workers_is_refused_where_each_process_would_simulate_them(monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    with pytest.raises(ValueError, match=r"must be a mesh where 2 processes train, as `make_mesh\(8\)`, got a number"):
        cj.per_worker(cj.average(), WORKERS, replicated=(1,))(jnp.zeros(WORKERS), 0)
    assert cj.per_worker(lambda x: x + 1, WORKERS)(jnp.zeros(WORKERS)).tolist() == [1.0] * WORKERS  # as to evaluate


@pytest.mark.parametrize(
    "function", [cj.consensus_distance, cj.mean_over_workers, lambda params: cj.one_worker(params, 0)], ids="dmo"
)
def test_what_reads_all_workers_is_refused_in_the_step_of_one(function):
    """Here, layers with equal first dimensions would be taken for workers."""
    with pytest.raises(ValueError, match=r"state of all workers, .* outside of the step \(inside, use `jax.lax.pmean`"):
        cj.per_worker(function, WORKERS)({"a": jnp.ones((WORKERS, 3, 3)), "b": jnp.ones((WORKERS, 3))})


def test_the_distance_of_gathered_models_can_be_had_in_the_step():
    x = jnp.arange(3.0 * WORKERS).reshape(WORKERS, 3)
    apart = cj.per_worker(lambda x: cj.consensus_distance(jax.lax.all_gather(x, "worker")), WORKERS, donate=False)(x)
    np.testing.assert_allclose(apart, cj.consensus_distance(x), rtol=1e-6)


def test_names_of_arguments_are_checked_and_one_needs_no_list():
    def step(x, is_training, *, scale=2):
        return x * scale if is_training else x

    x = cj.copies(jnp.ones(3), WORKERS)
    with pytest.raises(ValueError, match=r"argument '\w+' must have .* got shape .*: name a flag in `static`"):
        cj.per_worker(step, WORKERS, donate=False)(x, True)
    for option in ("replicated", "split", "static"):
        with pytest.raises(ValueError, match=rf"`{option}` must name arguments of `step`, .* got 'training'"):
            cj.per_worker(step, WORKERS, donate=False, **{option: "training"})(x, jnp.ones(WORKERS))
    for static in ("is_training", 1, ["is_training", "scale"]):
        run = cj.per_worker(step, np.int64(WORKERS), static=static, donate=False)
        assert [run(x, flag).mean() for flag in (True, False)] == [2, 1]


def test_one_donated_argument_needs_no_list():
    for donate in ("state", 0):
        x = jnp.zeros((2, 3))
        assert cj.per_worker(lambda state: state + 1, 2, donate=donate)(x).sum() == 6
        assert x.is_deleted()


def test_a_static_argument_of_a_step_in_place_is_named_in_the_call_too():
    def step(count, x, train):
        count["n"] += x if train else 0

    run, state = cj.per_worker(cj.in_place(step), 2, static="train", donate=False), ({"n": jnp.zeros(2)},)
    for train in (True, False):
        (count,), _ = run(state, jnp.ones(2), train=train)
        assert count["n"].tolist() == [train] * 2
    with pytest.raises(ValueError, match=r"`static` argument 'train' must be passed by its name"):
        run(state, jnp.ones(2), True)


def test_metrics_of_all_workers_are_those_of_all_examples():
    """With a padded batch some workers see more examples than others, and some see none."""

    def evaluate(metrics, answers, labels, mask):
        metrics.update(logits=jax.nn.one_hot(answers, 5), labels=labels, mask=mask)

    answers, labels = np.random.default_rng(0).integers(5, size=(2, 32))
    answers[:9], mask = labels[:9], np.arange(32) < 13
    for where in places():
        step = cj.per_worker(cj.in_place(evaluate), where, split=["answers", "labels", "mask"])
        (metric,), _ = step(cj.copies((nnx.metrics.Accuracy(),), where), answers, labels, mask)
        found = cj.mean_over_workers(metric).compute()
        np.testing.assert_allclose(found, (answers == labels)[:13].mean(), rtol=1e-6)


def test_the_distance_of_workers_wants_their_axis():
    model = cj.mean_over_workers(cj.copies({"w": jnp.ones((3, 2)), "b": jnp.ones(2)}, WORKERS))
    for function in (cj.consensus_distance, cj.check_copies):
        with pytest.raises(ValueError, match=r"one leading axis of workers, got shapes .* of leaf 'b'"):
            function(model)


def test_debugging_names_the_operation_that_made_a_nan():
    """As plain JAX does. In JAX 0.12.1, that ends in a recursion if the vmapped axis has a name."""

    def one(x):
        return 2 * jnp.log(x)

    said = []
    for step in (cj.per_worker(one, WORKERS, split=["x"]), jax.jit(jax.vmap(one, axis_name="worker"))):
        with jax.debug_nans(True), pytest.raises((FloatingPointError, RecursionError)) as error:
            step(-np.ones(WORKERS, np.float32))
        said.append("encountered in log" in str(error.value))
    assert said[0] == said[1] == (jax.__version_info__ < (0, 12))


def test_a_step_in_place_says_what_its_state_is():
    def train(model, count, x):
        count["n"] += jnp.sum(model["w"] * x)

    step = cj.per_worker(cj.in_place(train), WORKERS, split=["x"])
    model, count = cj.copies(({"w": jnp.ones(2)}, {"n": jnp.zeros(())}), WORKERS)
    for state in (model, jnp.zeros(WORKERS)):
        with pytest.raises(
            ValueError, match=r"`state` must be one tuple of the first arguments .*'model', 'count', 'x'"
        ):
            step(state, count, jnp.ones(16))

    def scaled(x, *, model):
        model["w"] *= x.mean()

    state, _ = cj.per_worker(cj.in_place(scaled), WORKERS, split=["x"])({"model": model}, 3 * jnp.ones(16))
    assert (state["model"]["w"] == 3).all()


def test_a_step_that_updates_modules_in_place_is_refused_or_wrapped():
    x = np.random.default_rng(0).normal(size=(WORKERS, 5, 3)).astype(np.float32)
    ends = []
    for where in places():
        state = cj.copies(nnx_objects(), where)
        with pytest.raises(
            ValueError, match=r"changes \d+ leaves of its arguments in place, and they would be lost: .*in_place"
        ):
            cj.per_worker(nnx_step, where, donate=False)(*state, cj.split(x.reshape(-1, 3), where))
        with pytest.raises(ValueError, match=r"got a result without arrays: nothing would be kept.*in_place"):
            cj.per_worker(lambda *args: (nnx_step(*args), None)[1], where, donate=False)(
                *state, cj.split(x.reshape(-1, 3), where)
            )
        step = cj.per_worker(cj.in_place(nnx_step), where, split=["x"])
        names, before = flatten(state)[0], [np.asarray(leaf) for leaf in jax.tree.leaves(state)]
        for _ in range(3):
            state, loss = step(state, x.reshape(-1, 3))
        assert loss.shape == (WORKERS,)
        assert step._cache_size() == 1
        ends.append([np.asarray(leaf) for leaf in jax.tree.leaves(state)])
        moved = {name: np.abs(b - a).max() for name, a, b in zip(names, before, ends[-1], strict=True)}
        assert min(v for name, v in moved.items() if "kernel" in name or "norm/mean" in name) > 1e-4, moved
    for a, b in zip(*ends, strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5)


def test_what_remat_writes_back_unchanged_is_no_loss():
    class Net(nnx.Module):
        def __init__(self, counts):
            self.linear, self.calls = nnx.Linear(4, 4, rngs=nnx.Rngs(0)), nnx.Variable(jnp.zeros(()))
            self.counts = counts

        @nnx.remat
        def __call__(self, x):
            if self.counts:
                self.calls[...] += 1
            return self.linear(x)

    net, counter, x = Net(False), Net(True), jnp.arange(2.0 * WORKERS * 4).reshape(-1, 4)
    for where in places():
        got = cj.per_worker(lambda net, x: net(x).mean(), where, ["net"], split=["x"])(net, x)
        np.testing.assert_allclose(got, net(x).reshape(WORKERS, -1).mean(-1), rtol=1e-5)
        with pytest.raises(ValueError, match="it changes 1 leaves of its arguments in place"):
            cj.per_worker(lambda net, x: net(x).mean(), where, ["net"], split=["x"])(counter, x)


def test_a_batch_that_a_step_changes_for_itself_is_no_loss():
    def step(x, batch):
        batch["image"] = batch.pop("image") / 255
        return x + batch["image"].sum()

    cj.per_worker(step, WORKERS)(jnp.zeros(WORKERS), {"image": jnp.ones((WORKERS, 2))})


@pytest.mark.parametrize("where", ["mesh", "simulated", "mesh, two devices each"])
def test_a_flat_batch_is_dealt_out(where):
    spec = P("data") if "two" in where else None
    where = WORKERS if where == "simulated" else mesh({"data": 2} if "two" in where else None)
    batch = {"x": np.arange(32 * 3.0).reshape(32, 3), "y": jnp.arange(32)}
    dealt = cj.split(batch, where, spec)
    for key in batch:
        np.testing.assert_array_equal(dealt[key], np.asarray(batch[key]).reshape(8, 4, *batch[key].shape[1:]))
    if not isinstance(where, int):
        assert dealt["x"].sharding.is_equivalent_to(NamedSharding(where, P("worker", *(spec or ()))), 3)
    with pytest.raises(
        ValueError,
        match=r"leaf 'x' of `batch` must have examples that 8 workers divide in dimension 0, got shape \(30, 3\)",
    ):
        cj.split({"x": np.zeros((30, 3))}, where)
    with pytest.raises(
        ValueError,
        match=r"got shape \(32, 3\): name a batch of all workers in `split`, which makes \[8, 4, 3\]; stack a state",
    ):
        cj.per_worker(lambda x, b: x, where)(jnp.zeros(WORKERS), batch)
    with pytest.raises(ValueError, match="name the argument in `replicated`, and every worker gets a key of its own"):
        cj.per_worker(lambda x, b: x, where)(jnp.zeros(WORKERS), jax.random.key(0))


@pytest.mark.parametrize("where", ["mesh", "simulated"])
def test_keywords_static_arguments_and_several_donated_ones(where):
    where = mesh() if where == "mesh" else WORKERS

    def step(params, opt_state, batch, rate, train=True, name="sgd"):
        assert isinstance(train, bool)
        assert name == "sgd"
        return params - rate * batch, opt_state + (1 if train else 0)

    def arrays():
        fresh = jnp.ones(WORKERS), jnp.zeros(WORKERS), jnp.arange(8.0)
        return fresh if isinstance(where, int) else jax.device_put(fresh, NamedSharding(where, P("worker")))

    for replicated in ((3,), ("rate",)):
        run = cj.per_worker(step, where, replicated, static=("train", 5), donate=(0, "opt_state"))
        for call in (
            lambda p, o, b: run(p, o, b, 0.5, True, "sgd"),
            lambda p, o, b: run(p, o, batch=b, rate=0.5, train=True, name="sgd"),
            lambda p, o, b: run(p, o, b, rate=jnp.float32(0.5), train=True),
        ):
            p, o, b = arrays()
            new = call(p, o, b)
            np.testing.assert_array_equal(new[0], 1 - 0.5 * np.arange(8))
            np.testing.assert_array_equal(new[1], np.ones(8))
            assert p.is_deleted()
            assert o.is_deleted()
            assert not b.is_deleted()


def test_the_axis_may_have_any_name():
    where = cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS], axis="batch")
    tx = cj.as_optax(cj.sgp(SGD, WORKERS))

    def step(state):
        updates, inner = tx.update(jax.lax.pmean(state[0], "batch"), state[1], state[0])
        return optax.apply_updates(state[0], updates), inner

    ends = []
    for place in (where, WORKERS):
        state = cj.copies((jnp.ones(9), tx.init(jnp.ones(9))), place, axis="batch")
        ends.append(cj.per_worker(step, place, axis="batch")(state)[0])
    np.testing.assert_allclose(*ends, rtol=1e-6)
    with pytest.raises(
        ValueError, match=r"`workers` must have an axis 'worker', got a mesh with axes .*'batch'.*: name its"
    ):
        cj.per_worker(step, where)


def test_specs_that_are_forgotten_are_asked_for():
    where = mesh({"fsdp": 2})
    params, specs = {"w": jnp.ones((16, 4))}, {"w": P("fsdp")}
    x = cj.copies(params, where, specs=specs)
    for make in (lambda **o: cj.crossover(WORKERS, **o), cj.average):
        with pytest.raises(ValueError, match=r"`specs` must tell how leaves lie inside a worker, whose state"):
            cj.per_worker(make(), where, (1,), out_specs=specs, donate=False)(x, jnp.int32(0))
        got = cj.per_worker(make(specs=specs), where, (1,), out_specs=specs, donate=False)(x, jnp.int32(0))
        np.testing.assert_allclose(got["w"], 1, rtol=1e-6)
    cj.per_worker(cj.crossover(WORKERS), where, (1,), donate=False)(cj.copies(params, where), jnp.int32(0))


def test_a_model_of_two_numbers_names_the_cut_that_was_given():
    with pytest.raises(
        ValueError,
        match=r"`cut` must make at most as many segments as elements travel .*, 2, but it makes 7: pass `cut=by_size",
    ):
        cj.per_worker(cj.crossover(WORKERS, cut=cj.by_size(7)), WORKERS, (1,))(
            {"a": jnp.zeros(8), "b": jnp.zeros(8)}, jnp.int32(0)
        )


@pytest.mark.parametrize("where", ["mesh", "simulated", "mesh, two devices each"])
@pytest.mark.parametrize("named", [("x", "y"), (1, 2)])
def test_a_step_takes_the_batch_of_all_workers(where, named):
    """The step splits it as `split` does. On a mesh each device receives only its own worker's part."""
    where = WORKERS if where == "simulated" else mesh({"data": 2} if "two" in where else None)
    x, y = np.arange(32 * 3.0, dtype=np.float32).reshape(32, 3), jnp.arange(32.0)

    def one(state, x, y, t):
        assert (x.shape, y.shape) == ((4, 3), (4,))
        return state + t * x.sum(), y

    state = cj.copies(jnp.zeros(()), where)
    step = cj.per_worker(one, where, replicated=("t",), split=named, donate=False)
    total, dealt = step(state, x, y, 2.0)
    np.testing.assert_allclose(total, 2 * x.reshape(8, -1).sum(1))
    np.testing.assert_array_equal(dealt, cj.split(y, where))
    if not isinstance(where, int):
        (_, of_x, *_), _ = step.lower(state, x, y, 2.0).compile().input_shardings
        assert of_x.shard_shape(x.shape)[0] <= 4
    with pytest.raises(ValueError, match="argument 'x' must have examples that 8 workers divide in dimension 0"):
        step(state, x[:30], y, 2.0)
    with pytest.raises(ValueError, match=r"`split` must name arguments of `step`, \['state', 'x', 'y', 't'\], got 'z'"):
        cj.per_worker(one, where, split=("x", "z"))(state, x, y, 2.0)


@pytest.mark.parametrize("named", [["batch"], [1]])
def test_in_place_takes_a_state_by_names_that_stands_behind_the_batch(named):
    """As in flax's own mnist: `train_step(model, optimizer, metrics, batch, rngs)`."""

    def add(total, batch, count, scale=1.0):
        total["sum"] += scale * batch.sum()
        count["n"] += 1
        return batch.max()

    state = cj.copies({"total": {"sum": jnp.zeros(())}, "count": {"n": 0}}, WORKERS)
    step = cj.per_worker(cj.in_place(add), WORKERS, split=named, replicated=("scale",))
    batch = np.arange(16.0, dtype=np.float32)
    state, most = step(state, batch)
    state, most = step(state, batch, scale=2.0)
    np.testing.assert_allclose(state["total"]["sum"], 3 * batch.reshape(8, 2).sum(1))
    assert (state["count"]["n"].tolist(), most.tolist()) == ([2] * WORKERS, batch[1::2].tolist())


def test_in_pmap_the_error_names_the_remedy_which_works():
    def updates(**axis):
        tx, params = cj.as_optax(cj.crossover_sgd(optax.sgd(1.0), 2, **axis)), np.zeros((2, 4), "f4")
        update = jax.pmap(lambda grads, x: tx.update(grads, tx.init(x), x)[0], axis_name="batch")
        return update(np.float32([4 * [1], 4 * [3]]), params)

    with pytest.raises(ValueError, match='`axis="batch"`'):
        updates()
    np.testing.assert_array_equal(updates(axis="batch"), np.full((2, 4), -2))


@pytest.mark.parametrize("kind", ["hijax", "ref"])
def test_mutable_variables_of_nnx_get_the_remedy_which_works(kind):
    model = nnx.with_vars(nnx.Linear(2, 2, rngs=nnx.Rngs(0)), **{kind: True})
    with pytest.raises(ValueError, match=r"nnx.with_vars\(state, hijax=False, ref=False\)"):
        cj.copies(model, 2)
    copies = cj.copies(nnx.with_vars(model, hijax=False, ref=False), 2)
    np.testing.assert_array_equal(copies.kernel[...][1], model.kernel[...])
