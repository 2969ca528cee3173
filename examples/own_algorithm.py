"""Write your own algorithm, here elastic averaging: x <- (1 − k) x + k W x + u, with k from 0 to 1.

An `Algorithm` is two pure functions on one worker's values. One line in the table of
tests/algorithms/test_algorithms.py tests it against the contract of all algorithms: the mean is kept, workers come to
agree, equal workers stay equal, it compiles once, sends as many messages as promised, does the same on a mesh as
simulated, and is plain optax with one worker.
"""

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj  # new

workers, steps = 8, 200


def elastic(optimizer, mix, strength=0.5):
    """Create an algorithm that moves the parameters a fraction `strength` towards their gossip average."""
    optimizer = optax.with_extra_args_support(optimizer)

    def update(grads, state, params, step, **extra):
        updates, new_state = optimizer.update(grads, state, params, **extra)
        pulled = jax.tree.map(lambda x, mixed: (1 - strength) * x + strength * mixed, params, mix(params, step))
        return cj.apply_if_finite(params, updates, new_state, state, onto=pulled)  # a NaN must not reach other workers

    return cj.Algorithm(optimizer.init, update)


def loss_fn(params, x):
    return jnp.mean((jnp.tanh(x @ params["hidden"]) @ params["out"] - jnp.sin(2 * x[:, :1])) ** 2)


def train_step(state, x):
    params, opt_state = state
    loss, grads = jax.value_and_grad(loss_fn)(params, x)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


if __name__ == "__main__":
    tx = cj.as_optax(elastic(optax.adam(1e-2), cj.crossover(workers)))  # was: tx = optax.adam(1e-2)
    params = {"hidden": 0.1 * jax.random.normal(jax.random.key(0), (16, 32)), "out": jnp.zeros((32, 1))}
    state = params, tx.init(params)
    state = cj.copies(state, workers)  # new
    step = cj.per_worker(train_step, workers, split=["x"])  # was: step = jax.jit(train_step, donate_argnums=0)
    for i in range(steps):
        x = jax.random.normal(jax.random.key(i), (256, 16))
        state, loss = step(state, x)
    print(f"workers are {cj.consensus_distance(state[0]):.3f} apart")  # new
    model = cj.mean_over_workers(state[0])  # was: model = state[0]
    print(f"loss {loss_fn(model, jax.random.normal(jax.random.key(steps), (256, 16))):.4f}")
