"""Equinox: a model is copied whole; the functions among its leaves stay as they are."""

import equinox as eqx
import jax
import optax

import crossover_jax as cj  # new

workers, steps = 8, 100
patterns = jax.random.normal(jax.random.key(1), (10, 64))  # one for each of ten classes


def make_batch(i, size=256):
    noise_key, label_key = jax.random.split(jax.random.key(i))
    label = jax.random.randint(label_key, (size,), 0, 10)
    return patterns[label] + 2 * jax.random.normal(noise_key, (size, 64)), label


net = eqx.nn.MLP(64, 10, 32, depth=1, key=jax.random.key(0))
tx = cj.crossover_adamw(1e-2)  # was: tx = optax.adamw(1e-2)
opt_state = tx.init(eqx.filter(net, eqx.is_inexact_array))


def loss_fn(net, x, label):
    return optax.softmax_cross_entropy_with_integer_labels(jax.vmap(net)(x), label).mean()


@eqx.filter_jit
def step(net, opt_state, x, label):
    loss, grads = eqx.filter_value_and_grad(loss_fn)(net, x, label)
    updates, opt_state = tx.update(grads, opt_state, net)
    return eqx.apply_updates(net, updates), opt_state, loss


net, opt_state = cj.copies((net, opt_state), workers)  # new
step = cj.per_worker(step, workers, split=["x", "label"], donate=(0, 1))  # new
for i in range(steps):
    net, opt_state, loss = step(net, opt_state, *make_batch(i))
print(f"workers are {cj.consensus_distance(net):.3f} apart")  # new
model = cj.mean_over_workers(net)  # was: model = net
x, label = make_batch(steps, 2000)
print(f"accuracy {(jax.vmap(model)(x).argmax(-1) == label).mean():.4f}")
