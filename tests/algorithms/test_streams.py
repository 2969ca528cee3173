"""The one call with `stream`: what it sends, how fast it mixes, and where it ends."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.costs.description import count_sent_bytes, default_gossip
from crossover_jax.costs.traced import wire_bytes
from tests.algorithms import test_shared_moment as problems
from tests.algorithms.test_transforms import train
from tests.cases import slow_except


@pytest.mark.parametrize("options", [{}, {"all_pairs": False}, {"overlap": False}], ids=["GPUs", "TPUs", "blocking"])
@pytest.mark.parametrize("stream", [2, 3])
def test_a_step_mixes_its_share_and_three_turns_average_eight_workers(stream, options):
    tx = cj.with_crossover(optax.set_to_zero(), stream=stream, rank=0, wire=None, **options)

    def step(state):
        updates, opt_state = tx.update(state[0], state[1], state[0])
        return state[0] + updates, opt_state

    x = np.random.default_rng(0).standard_normal((8, 126), np.float32)
    each = cj.per_worker(step, 8)
    state = each((jnp.asarray(x), cj.copies(tx.init(x[0]), 8)))
    assert np.mean(state[0] != x) == pytest.approx(1 / stream)
    for _ in range(3 * stream - 1):
        state = each(state)
    np.testing.assert_allclose(state[0], np.broadcast_to(x.mean(0), x.shape), atol=1e-6)


@pytest.mark.parametrize(("num_workers", "stream"), [(8, 4), (32, 16)])
def test_it_sends_the_counted_bytes(num_workers, stream):
    shapes = [(8, 1024, 4096), (1024,)]
    params, tx = [jax.ShapeDtypeStruct(x, jnp.float32) for x in shapes], cj.crossover_adamw(0.1, stream=stream)
    state = jax.eval_shape(tx.init, params)
    sent = wire_bytes(lambda *args: tx.update(*args, step=0), params, state, params, num_workers=num_workers)
    exchange = default_gossip(num_workers, stream=stream)
    assert sent == pytest.approx(count_sent_bytes(exchange, 2**25, shapes, optimizer="adamw"), rel=0.01)
    assert 1 / stream < sent / 2**25 < 1 / stream + 0.2


def test_muon_s_statistics_are_counted_too():
    shapes = [(64, 64), (64, 224), (224, 64), (64,)]
    params, tx = [jax.ShapeDtypeStruct(x, jnp.float32) for x in shapes], cj.crossover_muon(0.1, stream=4)
    state, size = jax.eval_shape(tx.init, params), sum(x.size for x in params)
    sent = wire_bytes(lambda *args: tx.update(*args, step=0), params, state, params, num_workers=4)
    assert sent == pytest.approx(
        count_sent_bytes(default_gossip(4, stream=4), size, shapes, optimizer="muon"), rel=0.01
    )


@pytest.mark.parametrize("name", slow_except(list(problems.PROBLEMS), "recommender"))
def test_the_final_model_is_nearly_the_plain_loop_s(name):
    make, bound = problems.PROBLEMS[name]
    loss, params, batches, held_out = make(np.random.default_rng(0))
    rate = optax.cosine_decay_schedule(0.05, problems.STEPS)
    plain = loss(problems.train(loss, optax.adamw(rate), params, batches), held_out)
    assert loss(problems.train(loss, cj.crossover_adamw(rate, stream=4), params, batches, 8), held_out) < bound * plain


def test_a_mesh_agrees_with_the_simulation_and_goes_on_from_a_state_without_a_stream():
    stored = jax.device_get(train(cj.crossover_adamw(0.01), 4))
    mesh, tx = cj.make_mesh(4, devices=jax.devices()[:4]), cj.crossover_adamw(0.01, stream=4)
    found = jax.device_get(train(tx, mesh, state=jax.device_put(stored, jax.NamedSharding(mesh, jax.P("worker"))))[0])
    expected = train(tx, 4, state=stored)[0]
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-3), found, expected)
    assert np.abs(found["w"] - stored[0]["w"]).max() > 0.03


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("stream", [0, -1, True, 0.25, 4.0, "4"])
def test_what_is_no_count_is_refused_at_once(stream, overlap):
    with pytest.raises(ValueError, match=f"`stream` must be .*, got {stream}"):
        cj.crossover_adamw(0.1, stream=stream, overlap=overlap)


def test_an_injected_stream_is_told_to_be_static():
    with pytest.raises(ValueError, match='pass `static_args="stream"`'):
        optax.inject_hyperparams(cj.crossover_adamw)(0.1, stream=4).init(jnp.zeros(3))
