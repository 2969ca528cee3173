"""Overlapped Crossover-SGD with several peers, against its equations in numpy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.algorithms import sending_ahead
from crossover_jax.algorithms.default import update_correlation
from crossover_jax.backends import gpus
from crossover_jax.exchange import rounds

SGD = optax.sgd(0.1, momentum=0.9)
HOPS = [(1, 2, 3), (4, 1, 5), (2, 4, 6)]  # of eight workers without `all_pairs`
SOURCES = {False: (np.arange(8) - np.array(HOPS)[..., None]) % 8, True: topology.all_pairs(8, 3).receive_from}


@pytest.fixture
def as_on_gpus(monkeypatch):
    """Accelerators keep only the encoded messages, by code of their own."""

    def patch():
        monkeypatch.setattr(rounds, "mesh_platform", lambda: "gpu")
        monkeypatch.setattr(gpus, "_is_tracing_for_gpus", lambda: True)

    return patch


def trained(algorithm, workers, params, all_grads):
    update = cj.per_worker(lambda s, grads, t: algorithm.update(grads, s[1], s[0], t), workers, replicated="t")
    state = cj.copies((params, algorithm.init(params)), workers)
    for t, grads in enumerate(all_grads):
        state = update(state, grads, np.int32(t))
    return jax.device_get(state[0])


def by_numpy(first, all_grads, reference, sources):
    """One segment of one block for each round, in int8."""
    x = np.tile(first, (8, 1))
    momentum, last, correlation, moved = 0 * x, 0 * x, np.zeros((8, 1)), 0.0
    for t, grads in enumerate(all_grads):
        y = (x - reference + 1.2 * np.maximum(correlation, 0) * last).reshape(8, len(sources), -1)
        scale = np.abs(y).max(-1, keepdims=True) / 127 * (1 - 2**-22) + 1e-300
        y = np.trunc(y / scale) * scale
        x += np.hstack([(y[peers, s] - y[:, s]).sum(0) / 4 for s, peers in enumerate(np.roll(sources, -t, 0))])
        for i in np.flatnonzero(np.isfinite(grads).all(1)):
            momentum[i] = 0.9 * momentum[i] + grads[i]
            x[i] -= 0.1 * momentum[i]
            moved -= 0.1 * momentum[i] / 8
            update = (-0.1 * momentum[i]).astype(jnp.bfloat16).astype(float)
            cosine = update @ last[i] / (np.linalg.norm(update) * np.linalg.norm(last[i]) + 1e-300)
            correlation[i], last[i] = 0.9 * correlation[i] + 0.1 * cosine, update
    return x, first + moved


@pytest.mark.parametrize(
    ("place", "options"),
    [
        ("simulated", {"relative": True}),
        ("mesh", {}),
        ("mesh", {"collective": "all_to_all", "relative": True}),
        ("mesh", {"all_pairs": False}),
        ("gpus", {"all_pairs": False}),
    ],
    ids=str,
)
def test_it_follows_its_equations_and_the_mean_moves_by_the_applied_updates(place, options, as_on_gpus):
    if place == "gpus":
        as_on_gpus()
    rng = np.random.default_rng(0)
    first, grads = rng.normal(size=84), rng.normal(size=(10, 8, 84))
    grads[6, 3, 5] = np.nan
    algorithm = cj.crossover_sgd(SGD, 8, peers=3, wire="int8", overlap=True, **options)
    with jax.enable_x64(True):
        x = trained(algorithm, 8 if place == "simulated" else cj.make_mesh(8, devices=jax.devices()[:8]), first, grads)
    expected, mean = by_numpy(
        first, grads, options.get("relative", False) * first, SOURCES[options.get("all_pairs", True)]
    )
    np.testing.assert_allclose(x, expected, atol=1e-5)
    np.testing.assert_allclose(x.mean(0), mean, atol=1e-12)


@pytest.mark.parametrize(
    "options",
    [
        {"stream": 2, "leaves": lambda name: name != "bias"},
        pytest.param({"wire": "int4", "cut": cj.by_rows(3, align=2)}, marks=pytest.mark.slow),
        pytest.param({"wire": "bfloat16"}, marks=pytest.mark.slow),
    ],
)
@pytest.mark.filterwarnings("ignore:this step overlaps")
def test_accelerators_compute_what_cpus_do_with_sharded_leaves_and_a_mask(options, as_on_gpus):
    rng = np.random.default_rng(0)
    params = {"kernel": rng.normal(size=(6, 8)), "bias": rng.normal(size=5), "mask": np.array([0, -np.inf])}
    grads = [jax.tree.map(lambda x: rng.normal(size=(4, *x.shape)), params) for _ in range(5)]
    specs = {"kernel": P("fsdp"), "bias": P(), "mask": P()}
    mesh = cj.make_mesh(4, {"fsdp": 2}, devices=jax.devices()[:8])
    algorithm = cj.crossover_sgd(SGD, 4, peers=2, overlap=True, specs=specs, **options)
    with jax.enable_x64(True):
        expected = trained(algorithm, mesh, params, grads)
        as_on_gpus()
        result = trained(algorithm, mesh, params, grads)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6, equal_nan=False), result, expected)


@pytest.mark.parametrize(("momentum", "most"), [(0.9, 0.35), (None, 1.01)])
def test_under_noise_it_removes_most_disagreement_with_momentum_and_adds_none_without(momentum, most):
    grads = np.random.default_rng(0).normal(size=(50, 8, 300)).astype(np.float32)
    algorithms = [cj.mix_during(optax.sgd(1.0, momentum), cj.crossover(8, peers=3), ahead=a) for a in (False, True)]
    plain, ahead = (trained(algorithm, 8, jnp.zeros(300), grads).var(0).mean() for algorithm in algorithms)
    assert ahead < most * plain


def test_one_peer_disagrees_less_with_its_own_lead_than_with_that_of_several(monkeypatch):
    def disagreement():
        algorithm = cj.mix_during(optax.sgd(1.0, 0.9), cj.crossover(8), ahead=True)
        return trained(algorithm, 8, jnp.zeros(300), grads).var(0).mean()

    grads = np.random.default_rng(0).normal(size=(50, 8, 300)).astype(np.float32)
    own = disagreement()
    monkeypatch.setattr(sending_ahead, "LEAD", sending_ahead.SHORT_LEAD)
    assert own < disagreement()


def test_two_workers_disagree_little_more_than_by_one_step_s_noise():
    """Each exchange gives both their mean, so with the best prediction only the newest gradients' noise is left."""
    grads = np.random.default_rng(0).normal(size=(50, 2, 3000)).astype(np.float32)
    ours = trained(cj.crossover_sgd(optax.sgd(1.0, 0.9), 2, overlap=True), 2, jnp.zeros(3000), grads)
    assert ours.var(0).mean() < 1.25 * grads[-1].var(0).mean()


@pytest.mark.parametrize(
    ("n", "peers", "optimizer"),
    [(4, 3, optax.sgd(1.2)), (8, 1, optax.sgd(1.9)), (8, 1, optax.sgd(1.3, 0.9, nesterov=True))],
)
def test_it_converges_on_a_quadratic_up_to_the_learning_rates_of_allreduce(n, peers, optimizer):
    """AllReduce diverges from 2 on, and with Nesterov momentum from 1.36 on."""
    algorithm = cj.crossover_sgd(optimizer, n, peers=peers, overlap=True)
    targets = np.random.default_rng(0).normal(size=(n, 56)).astype(np.float32)
    update = cj.per_worker(lambda s, target, t: algorithm.update(s[0] - target, s[1], s[0], t), n, replicated="t")
    state = cj.copies((jnp.zeros(56), algorithm.init(jnp.zeros(56))), n)
    for t in range(200):
        state = update(state, targets, np.int32(t))
    np.testing.assert_allclose(state[0].mean(0), targets.mean(0), atol=1e-4)
    assert np.abs(state[0]).max() < 100


def test_the_correlation_of_alternating_updates_tends_to_minus_one():
    tx = cj.as_optax(cj.crossover_sgd(optax.sgd(1.0), 2, overlap=True))
    update = cj.per_worker(lambda state, grads: tx.update(grads, state, jnp.zeros(()))[1], 2)
    state = cj.copies(tx.init(jnp.zeros(())), 2)
    for t in range(11):
        state = update(state, np.float32([1, (-1) ** t]))
    np.testing.assert_allclose(update_correlation(state), [1 - 0.9**10, 0.9**10 - 1], rtol=1e-5)
    with pytest.raises(ValueError, match="got 0"):
        update_correlation(SGD.init(jnp.zeros(())))


@pytest.mark.parametrize(("all_pairs", "num_permutes"), [(None, 7), (False, 9)])
def test_it_lowers_for_tpus_to_permutes_without_a_conditional(all_pairs, num_permutes, monkeypatch):
    monkeypatch.setattr(rounds, "mesh_platform", lambda: "tpu")
    algorithm = cj.crossover_sgd(SGD, 8, peers=3, wire="int8", overlap=True, all_pairs=all_pairs)
    mesh, params = cj.make_mesh(8, devices=jax.devices()[:8]), [jnp.zeros(1000), jnp.zeros(10)]
    arguments = cj.abstract_copies((params, algorithm.init(params), params), mesh)
    update = cj.per_worker(algorithm.update, mesh, replicated=[3], donate=False)
    text = update.trace(*arguments, np.int32(0)).lower(lowering_platforms=("tpu",)).as_text()
    assert text.count("stablehlo.collective_permute") == num_permutes
    assert not any(f"stablehlo.{name}" in text for name in ("case", "if", "all_reduce", "all_to_all"))


@pytest.mark.parametrize("peers", [2, 3, 7])
def test_any_number_of_workers_agrees_faster_than_with_one_peer(peers):
    for n in range(3, 70):
        pool = cj.crossover(n, peers=peers).function.pool
        assert (pool.keeps_mass, pool.keeps_agreement, pool.num_peers) == (True, True, min(peers, n - 1))
        x = np.eye(n) - 1 / n
        for t in range(12):
            x = pool.apply(t % pool.num_rounds, x)
        assert np.square(x).sum() / (n - 1) < 0.5**12, n


@pytest.mark.parametrize(("num_workers", "peers", "num_segments"), [(4, 3, 8), (4, 3, 2), (3, 2, 3), (8, 7, 4)])
def test_all_others_can_be_peers_whatever_the_number_of_segments(num_workers, peers, num_segments):
    mix = cj.crossover(num_workers, peers=peers, cut=cj.by_rows(num_segments))
    assert mix.can_overlap
    for round_ in range(mix.function.pool.num_rounds):
        np.testing.assert_allclose(mix.function.pool.matrix(round_), 1 / num_workers)


def test_a_pool_for_slices_keeps_its_symmetry_and_its_load_balance():
    pool = cj.crossover(12, peers=3, pool=topology.symmetric(12, 8, slices=3)).function.pool
    assert (pool.num_peers, pool.keeps_mass) == (3, True)
    np.testing.assert_array_equal(np.roll(pool.receive_from, -4, axis=-1), (pool.receive_from + 4) % 12)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: cj.crossover(8, peers=0), "`peers` must be at least 1"),
        (lambda: cj.crossover(8, peers=2, pool=topology.ring(8)), "`peers` cannot be combined"),
        (lambda: cj.crossover(8, peers=3, pool=topology.latin(8, 2)), "from 1 to the 2 rounds"),
        (lambda: cj.mix_relative(SGD, cj.crossover(8), ahead=True), "`ahead` needs `overlap`"),
    ],
)
def test_what_does_not_fit_is_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()
