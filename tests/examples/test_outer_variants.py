"""The example of SparseLoCo, loaded as the trainer loads it, against its equations in numpy."""

import pathlib

import jax
import numpy as np
import optax

import crossover_jax as cj
from crossover_jax.trainer.core.definitions import user_algorithm

FOLDER = pathlib.Path(__file__).resolve().parents[2] / "examples" / "algorithms"
WORKERS = 3


def after_outer_steps(name, changes, **options):
    """The first worker's parameters, from zeros. Leaves of `changes` are `[outer steps, workers, ...]`."""
    params = jax.tree.map(lambda x: np.zeros_like(x[0, 0]), changes)
    definition = user_algorithm(f"{FOLDER / name}.py:{name}")
    algorithm = definition.build(optax.sgd(1.0), WORKERS, params, None, every=1, **options)
    step = cj.per_worker(lambda state, grads, t: algorithm.update(grads, state[1], state[0], t), WORKERS, ["t"])
    state = cj.copies((params, algorithm.init(params)), WORKERS)
    for t in range(2):
        state = step(state, jax.tree.map(lambda x, t=t: x[t], changes), t)
    cj.check_copies(state[0])
    return cj.one_worker(state[0], 0)


def normal(*shape):
    return np.random.default_rng(0).normal(size=(2, WORKERS, *shape)).astype(np.float32)


def test_sparseloco_averages_each_tiles_largest_values_over_their_senders():
    changes = normal(64, 128)
    expected, errors = np.zeros((64, 128)), np.zeros((WORKERS, 64, 128))
    for change in changes:
        errors = 0.95 * errors + change
        sent = np.zeros_like(errors)
        for error, message in zip(errors, sent, strict=True):
            is_sent = np.hstack([tile >= np.sort(tile, axis=None)[-128] for tile in np.hsplit(np.abs(error), 2)])
            values = error[is_sent]
            bins = np.round((values - values.mean()) / (1.5 * values.std(ddof=1)) + 2).clip(0, 3)
            message[is_sent] = [values[bins == each].mean() for each in bins]
        errors -= sent
        expected -= sent.sum(0) / np.maximum((sent != 0).sum(0), 1)
    np.testing.assert_allclose(after_outer_steps("sparseloco", changes), expected, atol=1e-5)
