"""Islands take outer steps inside a trainer that knows nothing of them. It need only call a hook after each step.

    python examples/pretraining/islands_in_a_hook.py runs/roster a &
    python examples/pretraining/islands_in_a_hook.py runs/roster b

Kill either, and start it again: the other trains on, and hands it the run's state. `fit` stands for a trainer that you
do not own. Between machines, also pass `bind` and `tls` (docs/islands.md).
"""

import argparse
import time
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from crossover_jax import islands

BATCH = 128


def loss_fn(model: nnx.Module, x: jax.Array) -> jax.Array:
    return jnp.mean((model(x) - jnp.sin(2 * x[:, :1])) ** 2)


@nnx.jit
def train_step(model: nnx.Module, optimizer: nnx.Optimizer, x: jax.Array) -> None:
    optimizer.update(model, nnx.grad(loss_fn)(model, x))


def fit(model: nnx.Module, optimizer: nnx.Optimizer, seed: bytes, goes_on_after_step: Callable[[], bool]) -> None:
    rng = np.random.default_rng(list(seed))
    while True:
        train_step(model, optimizer, rng.standard_normal((BATCH, 16), np.float32))
        time.sleep(0.05)  # a step of a real model takes longer
        if not goes_on_after_step():
            return


def main(argv: list[str] | None = None) -> float:
    parser = argparse.ArgumentParser(description="One island in a trainer with a hook")
    parser.add_argument("roster", help="a folder that all islands see")
    parser.add_argument("name")
    parser.add_argument("--steps", type=int, default=1200, help="of all islands together")
    args = parser.parse_args(argv)

    rngs = nnx.Rngs(0)
    model = nnx.Sequential(nnx.Linear(16, 32, rngs=rngs), nnx.tanh, nnx.Linear(32, 1, rngs=rngs))
    optimizer = nnx.Optimizer(model, optax.adam(1e-2), wrt=nnx.Param)

    def params() -> nnx.State:
        return jax.block_until_ready(nnx.state(model, nnx.Param))

    roster = islands.directory(args.roster)
    island = islands.Island(roster, args.name, like=params(), algorithm=islands.Diloco(), tls=None)
    nnx.update((model, optimizer), island.join(nnx.state((model, optimizer))))

    def hook() -> bool:
        nnx.update(model, island.exchange(params(), nnx.state((model, optimizer))))
        return island.clock < args.steps

    fit(model, optimizer, island.life.encode(), hook)
    nnx.update(model, island.finish(params()).params)
    island.leave()

    loss = float(loss_fn(model, jax.random.normal(jax.random.key(0), (1024, 16))))
    print(f"{island.status()['exchanged']} changes of island {args.name} have counted; loss {loss:.4f}")
    return loss


if __name__ == "__main__":
    main()
