"""Where optax's wrappers go, and how a run goes on from AdamW. The oracle is the plain loop on the whole batch."""

import functools
import pathlib
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj

N, STEPS, RATE = 4, 240, 0.05
RNG = np.random.default_rng(0)
X = RNG.standard_normal((STEPS, 64, 12), np.float32)
Y = X @ RNG.standard_normal((12, 6), np.float32) + RNG.standard_normal((STEPS, 64, 6), np.float32)
PARAMS = {"w": np.full((12, 6), 0.1, np.float32)}
DECAY = optax.linear_schedule(1.0, 0.1, STEPS)


def loss(params, x, y):
    return jnp.mean((x @ params["w"] - y) ** 2)


def make_step(tx):
    def step(state, x, y):
        params, opt_state = state
        model = params.fast if isinstance(params, optax.LookaheadParams) else params
        value, grads = jax.value_and_grad(loss)(model, x, y)
        updates, opt_state = optax.with_extra_args_support(tx).update(grads, opt_state, params, value=value)
        return (optax.apply_updates(params, updates), opt_state), optax.tree.norm(updates)

    return step


def train(tx, n=None, state=None, steps=slice(None)):
    """Return the last state, and the (averaged) weights after each step. Without `n`, this is the plain loop."""
    state = state or (PARAMS, tx.init(PARAMS))
    step = cj.per_worker(make_step(tx), n, split=["x", "y"]) if n else make_step(tx)

    def body(state, batch):
        state, _ = step(state, *batch)
        weights = jax.tree.leaves(state[0])[0]
        return state, weights.mean(0) if n else weights

    return jax.lax.scan(body, cj.copies(state, n) if n else state, (X[steps], Y[steps]))


def before(wrapper):
    return optax.chain(wrapper, cj.crossover_adamw(RATE)), optax.chain(wrapper, optax.adamw(RATE))


def behind(wrapper):
    return optax.chain(cj.crossover_adamw(RATE), wrapper), optax.chain(optax.adamw(RATE), wrapper)


def around(wrap):
    if wrap is None:  # `inject_hyperparams` wraps the function that makes the optimizer
        return tuple(optax.inject_hyperparams(make)(learning_rate=RATE) for make in (cj.crossover_adamw, optax.adamw))
    return wrap(cj.crossover_adamw(RATE)), wrap(optax.adamw(RATE))


def inside(wrap):
    return cj.with_crossover(wrap(cj.gossip_adamw(RATE, N, b2=0.999))), wrap(optax.adamw(RATE))


def followed_by(wrapper):
    return lambda tx: optax.chain(tx, wrapper)


PLACES = {
    "clip_by_global_norm": (before, optax.clip_by_global_norm(1.0)),
    "zero_nans": (before, optax.zero_nans()),
    "add_decayed_weights": (before, optax.add_decayed_weights(0.01)),
    "scale_by_schedule": (inside, followed_by(optax.scale_by_schedule(DECAY))),
    "ema": (inside, followed_by(optax.ema(0.5))),
    "apply_every": (inside, followed_by(optax.apply_every(2))),
    "MultiSteps": (inside, lambda tx: optax.MultiSteps(tx, 2).gradient_transformation()),
    "lookahead": (inside, lambda tx: optax.lookahead(tx, 4, 0.5)),
    "keep_params_nonnegative": (behind, optax.keep_params_nonnegative()),
    "partition": (around, lambda tx: optax.partition({"all": tx}, {"w": "all"})),
    "inject_hyperparams": (around, None),
    "masked": (around, lambda tx: optax.masked(tx, {"w": True})),
}


def test_the_guides_table_has_these_places():
    page = (pathlib.Path(__file__).parents[2] / "docs" / "start.md").read_text()
    rows = re.findall(r"^\| (before|inside|behind|around)\b[^|]*\|([^|]*)\|", page, re.MULTILINE)
    listed = {name: place for place, cell in rows for name in re.findall(r"`(\w+)`", cell)}
    assert listed == {name: place.__name__ for name, (place, _) in PLACES.items()}


@pytest.mark.parametrize("name", PLACES)
def test_a_wrapper_in_its_place_trains_as_the_plain_loop_without_a_warning(name):
    place, wrapper = PLACES[name]
    params = optax.LookaheadParams.init_synced(PARAMS) if name == "lookahead" else PARAMS
    (state, found), (_, expected) = (
        train(tx, n, (params, tx.init(params))) for tx, n in zip(place(wrapper), (N, None), strict=True)
    )
    held_out = [float(loss({"w": w[-1]}, X.reshape(-1, 12), Y.reshape(-1, 6))) for w in (found, expected)]
    assert held_out[0] == pytest.approx(held_out[1], rel=0.05)
    assert name != "keep_params_nonnegative" or state[0]["w"].min() >= 0


def trace(tx, n=N):
    state = cj.abstract_copies((PARAMS, jax.eval_shape(tx.init, PARAMS)), n)
    cj.per_worker(make_step(tx), n, split=["x", "y"]).trace(state, X[0], Y[0])


@pytest.mark.parametrize(
    "wrapper",
    [
        optax.scale_by_schedule(DECAY),
        optax.scale(0.5),
        optax.apply_every(2),
        optax.ema(0.5),
        optax.trace(0.9),
        optax.clip_by_global_norm(0.1),
        optax.contrib.reduce_on_plateau(),
    ],
    ids=["schedule", "scale", "apply_every", "ema", "trace", "clip", "plateau"],
)
def test_updates_that_are_scaled_or_held_back_behind_the_call_are_refused(wrapper):
    with pytest.raises(ValueError, match=r"scales or holds back.*inside `with_crossover`"):
        trace(behind(wrapper)[0])


ROWS = np.linspace(1, 8, 12, dtype=np.float32)[:, None]
MASK = np.tri(12, 6, dtype=np.float32)


def mapping(function):
    """A transformation `function(update, weights, state)`, whose state is `MASK`."""

    def update(updates, state, params):
        return {"w": function(updates["w"], params["w"], state)}, state

    return optax.GradientTransformation(lambda _: MASK, update)


ALTERATIONS = {
    "maximize": optax.scale(-1.0),
    "negate": mapping(lambda u, w, mask: -u),
    "subtract": mapping(lambda u, w, mask: (w - u) - w),
    "a factor for each row": mapping(lambda u, w, mask: u * ROWS),
    "a divisor for each row": mapping(lambda u, w, mask: u / jnp.arange(1.0, 13)[:, None]),
    "a factor for each element": mapping(lambda u, w, mask: u * (ROWS * MASK)),
    "a factor from the state": mapping(lambda u, w, mask: u * mask),
    "a factor by the weights": mapping(lambda u, w, mask: u * abs(w)),
    "a choice of factors": mapping(lambda u, w, mask: u * jnp.where(w > 0, 1.0, 4.0)),
    "clip": optax.clip(1e-3),
    "sign": optax.scale_by_sign(),
    "decay, then a rate": optax.chain(optax.add_decayed_weights(0.1), optax.scale(3.0)),
    "trust ratio": optax.scale_by_trust_ratio(),
}
HARMLESS = {
    "frozen": optax.masked(optax.scale(0.0), {"w": True}),
    "twice negated": optax.chain(optax.scale(-1.0), optax.add_decayed_weights(1e-4), optax.scale(-1.0)),
    "a mask from the state": mapping(lambda u, w, mask: u * (mask != 0)),
    "the rest of a mask": mapping(lambda u, w, mask: u * (1 - jnp.asarray(MASK))),
    "a mask of rows": mapping(lambda u, w, mask: u * jnp.ones((12, 1)).at[3].set(0)),
    "a bound of the weights": mapping(lambda u, w, mask: jnp.maximum(u, -w)),
    "a ball": mapping(lambda u, w, mask: optax.projections.projection_l2_ball(w + u, 5.0) - w),
}


@pytest.mark.parametrize("name", ALTERATIONS)
def test_updates_that_are_altered_element_by_element_are_refused(name):
    with pytest.raises(ValueError, match="scales or holds back"):
        trace(optax.chain(cj.as_optax(cj.crossover_sgd(optax.sgd(RATE), N)), ALTERATIONS[name]))


@pytest.mark.parametrize("name", HARMLESS)
def test_masks_and_projections_behind_the_exchange_end_as_the_plain_loop(name):
    gossip = cj.as_optax(cj.crossover_sgd(optax.sgd(RATE), N))
    found, expected = (
        train(optax.chain(tx, HARMLESS[name]), n)[1][-1] for tx, n in ((gossip, N), (optax.sgd(RATE), None))
    )
    np.testing.assert_allclose(found, expected, atol=0.05)


def test_what_was_right_stays_silent():
    mask = optax.stateless(lambda updates, _: {"w": updates["w"] * np.tri(12, 6, dtype=np.float32)})
    trace(behind(mask)[0])
    trace(behind(optax.scale(1.0))[0])
    trace(behind(optax.scale(0.5))[0], n=1)
    trace(optax.MultiSteps(cj.crossover_adamw(RATE), 2).gradient_transformation())
    trace(optax.chain(cj.as_optax(cj.allreduce_sgd(optax.adam(RATE))), optax.scale(0.5)))


@pytest.mark.parametrize("overlap", [False, True])
def test_a_bound_inside_the_call_is_refused(overlap):
    bounded = optax.chain(optax.sgd(RATE), optax.masked(optax.keep_params_nonnegative(), {"w": True}))
    with pytest.raises(ValueError, match=r"keep_params_nonnegative.*put it last"):
        cj.with_crossover(bounded, overlap=overlap)


def lamb(adam):
    return optax.chain(adam, optax.scale_by_trust_ratio(), optax.scale_by_learning_rate(RATE / 2))


REPLACEMENTS = {  # the plain loop's optimizer, and what the refusal of `with_crossover` advises for it
    "rmsprop": (optax.rmsprop(RATE / 4), cj.crossover_adamw(RATE / 4, b1=0, b2=0.9, weight_decay=0)),
    "lamb": (lamb(optax.scale_by_adam()), cj.with_crossover(lamb(cj.scale_by_gossip_adam(N, b2=0.999)))),
    "adagrad": (optax.adagrad(RATE), cj.as_optax(cj.allreduce_sgd(optax.adagrad(RATE)))),
    "lion": (optax.lion(RATE / 4), cj.as_optax(cj.crossover_sgd(optax.lion(RATE / 3), N))),
}


@pytest.mark.parametrize("name", REPLACEMENTS)
def test_the_replacement_of_an_adaptive_optimizer_ends_as_the_plain_loop(name):
    weights = (train(tx, n)[1][-1] for tx, n in zip(REPLACEMENTS[name], (None, N), strict=True))
    expected, found = (float(loss({"w": w}, X.reshape(-1, 12), Y.reshape(-1, 6))) for w in weights)
    assert found < 1.03 * expected


SCHEDULES = {
    "constant_schedule": (RATE,),
    "cosine_decay_schedule": (RATE, 4),
    "cosine_onecycle_schedule": (4, RATE),
    "exponential_decay": (RATE, 2, 0.5),
    "join_schedules": ([DECAY, optax.exponential_decay(RATE, 2, 0.5)], [2]),
    "linear_onecycle_schedule": (10, RATE),
    "linear_schedule": (RATE, 0.0, 4),
    "piecewise_constant_schedule": (RATE, {2: 0.5}),
    "piecewise_interpolate_schedule": ("linear", RATE, {2: 0.5}),
    "polynomial_schedule": (RATE, 0.0, 2, 4),
    "sgdr_schedule": ([{"init_value": 0.0, "peak_value": RATE, "warmup_steps": 1, "decay_steps": 2}] * 2,),
    "warmup_constant_schedule": (0.0, RATE, 2),
    "warmup_cosine_decay_schedule": (0.0, RATE, 1, 4),
    "warmup_exponential_decay_schedule": (0.0, RATE, 1, 2, 0.5),
}


def test_every_schedule_of_optax_sets_the_rate():
    assert SCHEDULES.keys() == {
        name for name in dir(optax.schedules) if re.fullmatch(r"[a-z]\w+_(schedules?|decay)", name)
    }
    schedules = [getattr(optax.schedules, name)(*args) for name, args in SCHEDULES.items()]
    optimizers = [cj.with_crossover(optax.sgd(schedule)) for schedule in schedules]

    def descend(tx):
        def step(state, _):
            updates, opt_state = tx.update(jnp.ones(2), state[1], state[0])
            return (state[0] + updates, opt_state), -updates[0]

        return jax.lax.scan(step, (jnp.zeros(2), tx.init(jnp.zeros(2))), length=4)[1]

    found = cj.per_worker(lambda _: [descend(tx) for tx in optimizers], 1)(jnp.zeros(1))
    expected = jax.jit(lambda: [[schedule(count) for count in jnp.arange(4)] for schedule in schedules])()
    np.testing.assert_allclose(np.squeeze(found), expected, atol=1e-6)


def test_a_bound_is_found_beside_unbound_variables_and_containers_that_hold_themselves():
    log, bound = [], optax.keep_params_nonnegative()
    log.append({"log": log})

    def update(updates, state, params):
        return a_deleted if log is None else bound.update(updates, state, params)

    a_deleted = None
    del a_deleted
    with pytest.raises(ValueError, match="keep_params_nonnegative"):
        cj.with_crossover(optax.GradientTransformation(bound.init, update))


def test_apply_if_finite_around_the_call_is_refused_under_pmap_where_it_would_hang():
    tx = optax.apply_if_finite(cj.crossover_adamw(RATE, axis="batch"), 3)
    state = jax.tree.map(lambda x: np.stack([x] * N), (PARAMS, tx.init(PARAMS)))
    with pytest.raises(ValueError, match=r"apply_if_finite.*wait forever.*Remove it"):
        jax.pmap(make_step(tx), "batch")(state, X[:N], Y[:N])


@functools.cache
def train_with_adamw():
    """Return the schedule, AdamW's state after 100 steps, and its weights from there on."""
    schedule = optax.warmup_cosine_decay_schedule(0, 0.1, 30, 200)
    state, weights = train(optax.adamw(schedule), steps=slice(100))
    return (
        schedule,
        state,
        np.concatenate([weights[-1:], train(optax.adamw(schedule), None, state, slice(100, 110))[1]]),
    )


@pytest.mark.parametrize("n", [8, 32])
def test_a_run_goes_on_from_adamw_with_steps_as_long_as_its_own(n):
    schedule, (params, stored), expected = train_with_adamw()
    tx = cj.crossover_adamw(schedule)
    state = cj.load_adamw_state(tx.init(params), stored)
    found = np.concatenate([expected[:1], train(tx, n, (params, state), slice(100, 110))[1]])
    ours, theirs = (np.linalg.norm(np.diff(weights, axis=0), axis=(1, 2)).mean() for weights in (found, expected))
    assert ours == pytest.approx(theirs, rel=0.25)
    first, last = (loss({"w": w}, X.reshape(-1, 12), Y.reshape(-1, 6)) for w in found[[0, -1]])
    assert last < 1.005 * first


def test_train_state_and_nnx_optimizer_go_on_from_adamw():
    nnx, train_state = pytest.importorskip("flax.nnx"), pytest.importorskip("flax.training.train_state")
    old, new = (optax.chain(optax.clip(1.0), make(DECAY)) for make in (optax.adamw, cj.crossover_adamw))
    stored, state = (train_state.TrainState.create(apply_fn=None, params=PARAMS, tx=tx) for tx in (old, new))
    stored = stored.apply_gradients(grads=PARAMS)
    model = nnx.Linear(2, 3, rngs=nnx.Rngs(0))
    stored_optimizer, optimizer = (nnx.Optimizer(model, tx, wrt=nnx.Param) for tx in (old, new))
    stored_optimizer.update(model, jax.tree.map(jnp.ones_like, nnx.state(model, nnx.Param)))
    for fresh, earlier in (state, stored), (optimizer, stored_optimizer):
        loaded = cj.load_adamw_state(fresh, earlier)
        call, (adam, _, schedule) = loaded.opt_state[1], earlier.opt_state[1]
        own_adam, _, own_schedule = call.algorithm.optimizer
        found, expected = (loaded.step, call.count, *own_adam[:3], own_schedule), (1, 1, *adam, schedule)
        for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
            np.testing.assert_array_equal(a, b)


def test_wrong_ways_to_go_on_from_adamw_name_the_right_one():
    schedule, (params, stored), _ = train_with_adamw()
    state = cj.crossover_adamw(schedule).init(params)
    with pytest.raises(ValueError, match="load_adamw_state"):
        optax.tree.set(state, mu=stored[0].mu, nu=stored[0].nu, count=stored[0].count)
    with pytest.raises(ValueError, match="call `copies` afterwards"):
        cj.load_adamw_state(cj.copies(state, 2), stored)
    with pytest.raises(ValueError, match="kind of schedule"):
        cj.load_adamw_state(cj.crossover_adamw(0.1).init(params), stored)
    with pytest.raises(ValueError, match="`state` must hold"):
        cj.load_adamw_state(stored, state)


def test_an_injected_rate_is_set_for_all_workers_beside_a_rank():
    tx = optax.inject_hyperparams(cj.crossover_adamw, static_args="rank")(learning_rate=RATE, rank=1)
    state = cj.copies((PARAMS, tx.init(PARAMS)), N)
    state[1].hyperparams["learning_rate"] = jnp.zeros(N)
    (params, _), _ = cj.per_worker(make_step(tx), N, split=["x", "y"])(state, X[0], Y[0])
    np.testing.assert_array_equal(params["w"][0], PARAMS["w"])


def test_both_wires_fit_a_table_of_very_unequal_columns_as_the_plain_loop_does():
    target = (RNG.standard_normal((64, 4)) + np.array([[300, 300, 1, 1]])).astype(np.float32)
    start, rows = target + np.float32(1), RNG.integers(64, size=(400, 256))

    def fit(tx, n):
        def step(state, rows):
            grads = jax.grad(lambda table: jnp.mean((table - target)[rows] ** 2))(state[0])
            updates, opt_state = tx.update(grads, state[1], state[0])
            return (state[0] + updates, opt_state), None

        each = cj.per_worker(step, n, split=["rows"])
        table = jax.lax.scan(lambda *args: each(*args), cj.copies((start, tx.init(start)), n), rows)[0][0]
        return np.mean((table.mean(0) - target) ** 2)

    exact, rounded = (fit(cj.crossover_adamw(0.03, weight_decay=0, wire=wire), 8) for wire in ("float32", "int8"))
    assert max(exact, rounded, fit(optax.adamw(0.03, weight_decay=0), 1)) < 1e-7
