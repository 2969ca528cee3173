"""A user's own program, which saves its state with orbax. `make.py` runs it under released versions.

python own_states.py FOLDER OPTIMIZER...
"""

import pathlib
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp

import crossover_jax as cj

WORKERS, SAVED_STEP, STEPS = 8, 20, 30
RNG = np.random.RandomState(0)
X = RNG.randn(STEPS, 64, 12).astype(np.float32)
Y = X @ RNG.randn(12, 6).astype(np.float32)
PARAMS = {"w": np.full((12, 6), 0.1, np.float32), "b": np.zeros(6, np.float32)}
SCHEDULE = optax.cosine_decay_schedule(0.05, 2 * STEPS)
OPTIMIZERS = {
    "crossover_adamw": lambda: cj.crossover_adamw(SCHEDULE),
    "with_crossover": lambda: cj.with_crossover(optax.sgd(SCHEDULE, momentum=0.9)),
    "gossip_adamw": lambda: cj.as_optax(cj.crossover_sgd(cj.gossip_adamw(SCHEDULE, WORKERS), WORKERS)),
    "clipped": lambda: optax.chain(cj.clip_by_global_norm(1.0), cj.crossover_adamw(SCHEDULE)),
    "pure": lambda: cj.crossover_adamw(SCHEDULE, rank=0),
    "muon": lambda: cj.with_crossover(optax.contrib.muon(SCHEDULE)),  # up to version 0.13
    "crossover_muon": lambda: cj.crossover_muon(SCHEDULE),
}


def train(tx, state, steps):
    """Return the last state, and the workers' mean loss at each step."""

    def step(state, x, y):
        params, opt_state = state
        loss, grads = jax.value_and_grad(lambda p: jnp.mean((x @ p["w"] + p["b"][None] - y) ** 2))(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), loss

    step_of_all, losses = cj.per_worker(step, WORKERS, split=["x", "y"]), []
    for number in steps:
        state, loss = step_of_all(state, X[number], Y[number])
        losses.append(np.mean(np.asarray(loss)))
    return state, losses


if __name__ == "__main__":
    for name in sys.argv[2:]:
        folder, tx = pathlib.Path(sys.argv[1], name), OPTIMIZERS[name]()
        state, _ = train(tx, cj.copies((PARAMS, tx.init(PARAMS)), WORKERS), range(SAVED_STEP))
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(folder / "state", state)
        np.save(folder / "losses.npy", train(tx, state, range(SAVED_STEP, STEPS))[1])
