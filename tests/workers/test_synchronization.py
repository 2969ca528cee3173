"""What `per_worker` takes out of a step, and that states from elsewhere stay right however the step is called."""

import gc
import weakref
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._jaxpr import guard
from crossover_jax._jaxpr.reading import bodies, named_axes
from crossover_jax.costs.compiled import collectives

WORKERS, EVERY = 4, 8
FRESH, LOADED = np.random.default_rng(0).normal(size=(2, 48)).astype(np.float32)
TARGETS = np.random.default_rng(1).normal(size=(WORKERS, 48)).astype(np.float32)
ONE = np.arange(WORKERS) == 1
slow = partial(pytest.param, marks=pytest.mark.slow)


def mesh():
    return cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])


def diloco(rate=0.1, **options):
    return cj.diloco(optax.sgd(rate), every=EVERY, **options)


def step_of(tx):
    def step(state, target, **extra):
        updates, own = tx.update(state[0] - target, state[1], state[0], **extra)
        return optax.apply_updates(state[0], updates), own

    return step


def first_state(tx, where=WORKERS, specs=None):
    return cj.copies((jnp.asarray(FRESH), tx.init(jnp.asarray(FRESH))), where, specs=specs)


def undone(is_undone, old, new):
    return jax.tree.map(partial(jnp.where, is_undone), old, new)


def sent_in_every_step(step, *arguments):
    """The names of the collectives outside of conditionals."""

    def names(program):
        for equation in program.eqns:
            if named_axes(equation) and equation.primitive.name != "axis_index":
                yield equation.primitive.name
            for body in () if equation.primitive.name == "cond" else bodies(equation):
                yield from names(body)

    return set(names(step.trace(*arguments).jaxpr))


def readme(algorithm, where):
    nn, TrainState = pytest.importorskip("flax.linen"), pytest.importorskip("flax.training.train_state").TrainState
    model = nn.Sequential([nn.Dense(32), nn.tanh, nn.Dense(1)])
    params = model.init(jax.random.key(0), jnp.zeros((1, 16)))

    def train_step(state, x, y):
        def loss_fn(params):
            return jnp.mean((state.apply_fn(params, x) - y) ** 2)

        loss, grads = jax.value_and_grad(loss_fn)(state.params)
        return state.apply_gradients(grads=grads), loss

    state = TrainState.create(apply_fn=model.apply, params=params, tx=cj.as_optax(algorithm))
    return cj.per_worker(train_step, where, split=["x", "y"]), state


def batch(i):
    x = np.random.default_rng(i).normal(size=(256, 16)).astype(np.float32)
    return x, np.sin(x[:, :1])


def test_the_step_of_the_readme_compiles_to_permutes_alone():
    where = cj.make_mesh(8, devices=jax.devices()[:8])
    step, state = readme(cj.crossover_sgd(optax.adam(1e-2), num_workers=8), where)
    assert collectives(step.lower(cj.copies(state, where), *batch(0)).compile().as_text()) == {"collective-permute": 7}


@pytest.mark.parametrize(("stream", "expected"), [(False, set()), (True, {"all_to_all", "all_gather"})])
def test_diloco_sends_nothing_but_its_outer_steps(stream, expected):
    step, state = readme(cj.diloco(optax.adam(1e-2), every=500, stream=stream), mesh())
    assert sent_in_every_step(step, cj.copies(state, mesh()), *batch(0)) == expected


def test_the_count_is_reduced_only_in_steps_that_can_make_it_differ():
    step = step_of(tx := cj.as_optax(cj.crossover_sgd(optax.sgd(0.1), WORKERS)))
    reset = lambda state: (state[0], tx.init(state[0]))
    repeated = lambda body: lambda state, x: lax.scan(lambda state, _: (body(state, x), ()), state, length=3)[0]
    steps = {
        "in a jit": (jax.jit(step), False),
        "in a loop": (repeated(step), False),
        "twice, and logged": (lambda state, x: (step(step(state, x), x), state[1].count), False),
        "undone by all": (lambda state, x: undone(lax.psum(x[0], "worker") > 0, state, step(state, x)), False),
        "undone by one": (lambda state, x: undone(x[0] > 0, state, step(state, x)), True),
        "undone in a conditional": (lambda s, x: lax.cond(x[0] > 0, lambda _: s, lambda new: new, step(s, x)), True),
        "undone in a loop": (repeated(lambda state, x: undone(x[0] > 0, state, step(state, x))), True),
        "reset before": (lambda state, x: step(undone(x[0] > 0, reset(state), state), x), True),
    }
    state = first_state(tx, mesh())
    for name, (each, is_reduced) in steps.items():
        assert ("pmax" in sent_in_every_step(cj.per_worker(each, mesh()), state, TARGETS)) == is_reduced, name


@pytest.mark.parametrize(
    "name",
    [
        "_highest",
        "_agreed",
        "_successors",
        "always_true",
        "_same_on_all_workers",
        "_begin_equal",
        "_max_marker",
        "_equal_marker",
        "_successor_marker",
    ],
)
def test_a_users_function_is_no_mark_whatever_its_name(name):
    def maximum(x):
        return x.max()

    maximum.__name__ = name
    np.testing.assert_array_equal(cj.per_worker(jax.jit(maximum), WORKERS, donate=False)(TARGETS), TARGETS.max(1))


def test_a_decision_of_each_group_can_make_counts_differ():
    where = cj.make_mesh(2, {"fast": 2}, devices=jax.devices()[:4])
    step = step_of(tx := cj.as_optax(cj.local_sgd(optax.sgd(0.1), 2)))
    by_group = lambda state, x: undone(lax.psum(x[0], "fast") > 0, state, step(state, x))
    run = cj.per_worker(by_group, where, axis=("worker", "fast"))
    assert "pmax" in sent_in_every_step(run, first_state(tx), TARGETS)


@pytest.mark.parametrize("how", ["called", "compiled", "in a jit", slow("with a static argument")])
def test_counts_that_differ_between_calls_become_the_highest(how):
    tx, where = cj.as_optax(cj.crossover_sgd(optax.sgd(0.1), WORKERS)), mesh()
    plain = cj.per_worker(step_of(tx), where, donate=False)
    state = plain(plain(first_state(tx, where), TARGETS), TARGETS)
    behind = state[0], state[1]._replace(count=state[1].count - 2 * ONE)
    flagged = cj.per_worker(lambda flag, *rest: step_of(tx)(*rest), where, static=0)
    step = {
        "called": lambda: plain,
        "compiled": lambda: plain.lower(state, TARGETS).compile(),
        "in a jit": lambda: jax.jit(plain),
        "with a static argument": lambda: partial(flagged, (1, 2)),
    }[how]()
    jax.tree.map(np.testing.assert_array_equal, step(behind, TARGETS), plain(state, TARGETS))
    assert behind[1].count.tolist() == [2, 0, 2, 2]
    assert isinstance(step, jax.stages.Compiled) == (how == "compiled")


def test_nothing_runs_beside_a_step_that_gets_what_it_returned(monkeypatch):
    tx = cj.as_optax(diloco())
    step = cj.per_worker(step_of(tx), WORKERS)
    state, targets = first_state(tx), jnp.asarray(TARGETS)
    with jax.transfer_guard("disallow"):
        state = step(state, targets)
    state = step(state, targets)  # this call compares the φ that step 0 has taken from the parameters
    for name in ("synchronization.jit_with_sharding_like", "consensus._first_that_differs"):
        monkeypatch.delattr(f"crossover_jax.workers.{name}")
    state = step(step(state, targets), targets)
    assert step._cache_size() == 1
    params = weakref.ref(state[0])
    del state
    gc.collect()
    assert params() is None


def by_steps(tx, state):
    step = cj.per_worker(step_of(tx), WORKERS)
    for _ in range(2 * EVERY):
        state = step(state, TARGETS)
    return state


OVERLAPPED = cj.outer(optax.sgd(0.1), optax.sgd(0.7, momentum=0.9), cj.crossover(WORKERS), EVERY, overlap=True)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["one worker", "fsdp", "explicit", "groups"])
def test_loads_and_resets_in_other_layouts(layout):
    """Without a gradient, a load stays. Workers that are reset apart end at their mean, or their group's."""
    where, options, specs, axis = 1, {}, None, None
    if layout == "fsdp":
        where, specs = cj.make_mesh(WORKERS, {"fsdp": 2}, devices=jax.devices()[:8]), P("fsdp")
    if layout == "explicit":
        where = jax.make_mesh((WORKERS,), ("worker",), (jax.sharding.AxisType.Explicit,))
    if layout == "groups":
        where, options, axis = (2, 2), {"axis": ("worker", "fast")}, "fast"
    tx, count = cj.as_optax(diloco(0.0, wire=None, specs=specs, axis=axis)), 1 if where == 1 else WORKERS
    if specs is not None:
        specs = specs, cj.state_specs(tx.init(FRESH), FRESH, specs)
    step, targets = cj.per_worker(step_of(tx), where, out_specs=specs, **options), TARGETS[:count]
    like = first_state(tx, WORKERS if layout == "groups" else where, specs=specs)
    placed = lambda x, like: jax.device_put(np.asarray(x), like.sharding if like.committed else None)
    state = step(jax.tree.map(placed, like, like), targets)
    state = cj.load_weights(*state, LOADED)
    for _ in range(EVERY):
        state = step(state, targets)
    np.testing.assert_array_equal(state[0], np.tile(LOADED, (count, 1)))
    state = jax.tree.map(placed, (targets, jax.vmap(tx.init)(targets)), like)
    for _ in range(EVERY):
        state = step(state, targets)
    size = 2 if layout == "groups" else count
    np.testing.assert_allclose(state[0], np.repeat(targets.reshape(-1, size, 48).mean(1), size, 0), atol=1e-6)
    assert step._cache_size() == 1


@pytest.mark.slow
@pytest.mark.parametrize("how", ["between steps", "in the step"])
def test_a_worker_that_is_reset_while_it_is_not_finite_spoils_nobody(how):
    tx = cj.as_optax(diloco(0.0))
    reset = lambda state: (state[0], tx.init(state[0]))
    state = by_steps(tx, first_state(tx))
    state = jnp.where(ONE[:, None], jnp.nan, state[0]), state[1]
    if how == "between steps":
        run = cj.per_worker(step_of(tx), WORKERS)
        run(first_state(tx), TARGETS)  # a step refuses workers that differ at its first call
        state = jax.vmap(reset)(state)
        for _ in range(EVERY):
            state = run(state, TARGETS)
    else:
        run = cj.per_worker(lambda s, x, flag: step_of(tx)(undone(flag, reset(s), s), x), WORKERS)
        for t in range(EVERY):
            state = run(state, TARGETS, ONE & (t == 0))
    np.testing.assert_allclose(state[1].algorithm.slow, np.tile(FRESH, (WORKERS, 1)), atol=1e-6)


def test_a_projection_before_every_step_is_part_of_the_step():
    tx = cj.as_optax(diloco(wire=None))
    step = cj.per_worker(step_of(tx), WORKERS)

    def project(params, t):
        return jnp.minimum(params, jnp.where(t < 3, jnp.inf, 0.5))

    inside = cj.per_worker(lambda s, x, t: step_of(tx)((project(s[0], t), s[1]), x), WORKERS, "t")
    state, expected = first_state(tx), first_state(tx)
    for t in range(2 * EVERY):
        state, expected = step((project(state[0], t), state[1]), TARGETS), inside(expected, TARGETS, t)
    np.testing.assert_allclose(state[0], expected[0], atol=1e-6)


def test_a_clamp_in_the_step_gives_what_a_loop_in_numpy_does():
    tx = cj.as_optax(diloco(wire=None))
    clamped = lambda state: (jnp.clip(state[0], -0.5, 0.5), state[1])
    step, state = cj.per_worker(lambda state, x: clamped(step_of(tx)(state, x)), WORKERS), first_state(tx)
    fast, slow, momentum = np.tile(FRESH, (WORKERS, 1)), FRESH, 0
    for t in range(1, 3 * EVERY + 1):
        state, fast = step(state, TARGETS), fast - 0.1 * (fast - TARGETS)
        if t % EVERY == 0:
            change = (slow - fast).mean(0)
            momentum = 0.5 * momentum + change
            fast = slow = slow - change - 0.5 * momentum
        fast = np.clip(fast, -0.5, 0.5)
    np.testing.assert_allclose(state[0], np.tile(fast, (WORKERS, 1)), atol=1e-5)


@pytest.mark.parametrize("stream", [slow(False), True])
@pytest.mark.parametrize("how", ["per_worker", slow("shard_map"), slow("shared devices")])
def test_one_overflow_in_a_long_program_does_not_part_the_workers(how, stream):
    """The overflow meets an outer step. All workers have one target, so all must end there."""
    algorithm = diloco(stream=stream)
    tx = cj.as_optax(algorithm)

    def train(params, overflows):
        def step(state, t):
            new = step_of(tx)(state, LOADED, **({} if how == "shard_map" else {"step": t}))
            return undone(overflows & (t == EVERY - 1), state, new), ()

        state = jax.tree.map(lambda x: x + jnp.zeros_like(overflows, x.dtype), (params, tx.init(params)))
        return lax.scan(step, state, jnp.arange(400))[0][0]

    if how == "shard_map":
        run = jax.shard_map(
            lambda x: train(FRESH, x[0])[None], mesh=mesh(), in_specs=P("worker"), out_specs=P("worker")
        )
        params = jax.jit(run)(ONE)
    else:
        where = WORKERS if how == "per_worker" else cj.on_devices(WORKERS, jax.devices()[:2])
        params = cj.per_worker(train, where, "params")(FRESH, ONE)
    np.testing.assert_allclose(params, np.tile(LOADED, (WORKERS, 1)), atol=1e-4)


def test_a_period_still_sends_phi_before_its_loop():
    tx = cj.as_optax(OVERLAPPED)
    step = cj.per_worker(cj.period(lambda s, x, t: (step_of(tx)(s, x, step=t), ()), EVERY), mesh(), 2)
    program = step.trace(first_state(tx, mesh()), np.stack([TARGETS] * EVERY, 1), 0).jaxpr
    sent = []

    def rule(equation, operands, default):
        if equation.primitive.name == "ppermute":
            sent.append("loop" in operands[0])
        return [labels | {"loop"} for labels in default()] if equation.primitive.name == "scan" else default()

    guard.propagate_labels(program, [frozenset()] * len(program.jaxpr.invars), (), rule)
    assert sent == [False] * 3
