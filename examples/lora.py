"""LoRA: only the adapters train and gossip; the base does not change and is not sent."""

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj  # new

workers, steps = 8, 100
width, rank = 64, 4
keys = jax.random.split(jax.random.key(0), 5)
base = jax.random.normal(keys[0], (2, width, width)) / width**0.5
# The task: the base, but changed by a matrix of low rank in each layer.
change = jax.random.normal(keys[1], (2, width, rank)) @ jax.random.normal(keys[2], (2, rank, width)) / width
params = {
    "base": base,
    "lora": {"a": jax.random.normal(keys[3], (2, width, rank)) / width**0.5, "b": jnp.zeros((2, rank, width))},
}


def apply(layers, x):
    return jnp.tanh(x @ layers[0]) @ layers[1]


def loss_fn(params, x):
    layers = params["base"] + params["lora"]["a"] @ params["lora"]["b"]
    return jnp.mean((apply(layers, x) - apply(base + change, x)) ** 2)


adamw = cj.crossover_adamw(1e-2)  # was: adamw = optax.adamw(1e-2)
tx = optax.partition({"train": adamw, "keep": optax.set_to_zero()}, {"base": "keep", "lora": "train"})


def train_step(state, x):
    params, opt_state = state
    loss, grads = jax.value_and_grad(loss_fn)(params, x)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


state = params, tx.init(params)
state = cj.copies(state, workers)  # new
step = cj.per_worker(train_step, workers, split=["x"])  # was: step = jax.jit(train_step)
for i in range(steps):
    x = jax.random.normal(jax.random.key(i), (256, width))
    state, loss = step(state, x)
print(f"workers are {cj.consensus_distance(state[0]):.3f} apart")  # new
model = cj.mean_over_workers(state[0])  # was: model = state[0]
print(f"loss {loss_fn(model, jax.random.normal(jax.random.key(steps), (256, width))):.5f}")
