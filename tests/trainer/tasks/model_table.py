"""Small models of the kinds in the guides of Flax, Equinox and optax, each with the plain loop that is its oracle.

A model that communicates takes the name of its `axis`. The plain loop has the whole batch, and passes None.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen, nnx
from jax import lax

from crossover_jax import trainer
from crossover_jax.trainer import Loss, Variables, models
from crossover_jax.trainer.data.batches import shuffle_indices
from crossover_jax.trainer.task import by_name

BATCH, EVAL_BATCH, STEPS, RATE, MOMENTUM = 16, 8, 4, 0.05, 0.9
FIRST_KEY = models.weights_key(0)


def examples(size, seed):
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(size, 4)).astype(np.float32)
    y = np.tanh(x[:, ::-1] + 1)
    y[3, 0] = 0
    return {"x": x, "y": y, "tokens": rng.integers(1, 8, (size, 4), np.int32)}


TRAIN, HELD_OUT = examples(32, seed=0), examples(21, seed=1)  # two batches and five examples


class Result(NamedTuple):
    arrays: dict[str, np.ndarray]  # parameters and state, by their paths in the model
    losses: list[float]
    held_out: dict[str, float]


def train_batches():
    for places in shuffle_indices(np.arange(STEPS * BATCH), 32, seed=0).reshape(STEPS, BATCH):
        yield jax.tree.map(lambda column: column[places], TRAIN)


def as_terms(result):
    return result if isinstance(result, Loss) else Loss(result)


def mean(terms):
    return jnp.average(terms.value, weights=terms.weight)


def held_out_means(terms_of):
    parts = [terms_of(jax.tree.map(lambda x: x[i : i + EVAL_BATCH], HELD_OUT)) for i in range(0, 21, EVAL_BATCH)]
    terms = jax.tree.map(lambda *x: np.concatenate(x), *(part._replace(state=None) for part in parts))
    values = {"loss": terms.value, **(terms.metrics or {})}
    return {name: float(np.average(x, weights=terms.weight)) for name, x in values.items()}


def squared_error(model, batch):
    return (model(batch["x"]) - batch["y"]) ** 2


class Module(NamedTuple):
    """A model of flax.nnx. `build` takes `rngs`, and `axis` if there is one."""

    build: Callable
    loss: Callable = squared_error
    wrt: Any = None
    axis: str | None = None

    def task(self, **fields):
        build = partial(self.build, axis=self.axis) if self.axis else self.build
        if self.axis not in (None, "worker"):
            fields = {"axes": {self.axis: "worker"}} | fields
        return trainer.nnx_task(build, self.loss, wrt=self.wrt, train_data=TRAIN, eval_data=HELD_OUT, **fields)

    def plain_loop(self):
        model = self.build(rngs=nnx.Rngs(jax.random.key(0) if self.wrt else FIRST_KEY))
        wrt = self.wrt or nnx.Param
        optimizer = nnx.Optimizer(model, optax.sgd(RATE, MOMENTUM), wrt=wrt)

        @nnx.jit
        def step(model, optimizer, batch):
            mean_loss = lambda model: mean(as_terms(self.loss(model, batch)))
            value, grads = nnx.value_and_grad(mean_loss, argnums=nnx.DiffState(0, wrt))(model)
            optimizer.update(model, jax.tree.map(jnp.conj, grads))
            return value

        losses = [float(step(model, optimizer, batch)) for batch in train_batches()]
        model.eval()
        evaluate = nnx.jit(lambda model, batch: as_terms(self.loss(model, batch)))
        held_out = held_out_means(lambda batch: evaluate(nnx.clone(model), batch))
        return Result(by_name(nnx.state(model, nnx.Not(nnx.RngState))), losses, held_out)


class Functional(NamedTuple):
    """`init(key)` gives `Variables`, and `loss(params, state, batch, train, axis)` a `Loss`."""

    init: Callable
    loss: Callable
    axis: str | None = "worker"

    def task(self, **fields):
        def loss(variables, batch, *, key, train):
            return self.loss(variables.params, variables.state, batch, train, self.axis)

        return trainer.Task(init=self.init, loss=loss, train_data=TRAIN, eval_data=HELD_OUT, **fields)

    def plain_loop(self):
        params, state, _ = self.init(FIRST_KEY)
        optimizer = optax.sgd(RATE, MOMENTUM)
        moments = optimizer.init(params)

        @jax.jit
        @partial(jax.value_and_grad, has_aux=True)
        def gradient(params, state, batch):
            terms = self.loss(params, state, batch, True, None)
            return mean(terms), terms.state

        losses = []
        for batch in train_batches():
            (value, state), grads = gradient(params, state, batch)
            if isinstance(state, Variables):
                params, state = params | state.params, state.state
            updates, moments = optimizer.update(jax.tree.map(jnp.conj, grads), moments, params)
            params = optax.apply_updates(params, updates)
            losses.append(float(value))
        held_out = held_out_means(jax.jit(lambda batch: self.loss(params, state, batch, False, None)))
        return Result(by_name(params) | by_name(state), losses, held_out)


def linear(rngs):
    return nnx.Linear(4, 4, rngs=rngs)


def between_linears(make_layer):
    return lambda rngs, **axis: nnx.Sequential(linear(rngs), make_layer(rngs, **axis), jnp.tanh, linear(rngs))


def maybe_all_gather(x, axis):
    return x if axis is None else lax.all_gather(x, axis, tiled=True)


def maybe_psum(x, axis):
    return x if axis is None else lax.psum(x, axis)


# Losses that write parameters


class WithTarget(nnx.Module):
    def __init__(self, rngs):
        self.online = linear(rngs)
        self.target = nnx.clone(self.online)
        self.encoder = linear(rngs)  # frozen, and never written


def temporal_difference(model, batch):
    online, target = nnx.state(model.online), nnx.state(model.target)
    nnx.update(model.target, optax.incremental_update(lax.stop_gradient(online), target, 0.5))
    x = model.encoder(batch["x"])
    return (model.online(x) - batch["y"] - model.target(x) / 2) ** 2


def clipping(model, batch):
    model.kernel[...] = jnp.clip(model.kernel[...], -0.2, 0.2)
    return squared_error(model, batch)


def projecting(params, state, batch, train, axis):
    kernel = optax.projections.projection_non_negative(params["kernel"])
    return Loss((batch["x"] @ kernel + params["bias"][None] - batch["y"]) ** 2, state=Variables({"kernel": kernel}))


# State


class Quantizer(nnx.Module):
    def __init__(self, rngs, axis=None):
        self.codes = nnx.Variable(jax.random.normal(rngs.params(), (3, 4)))
        self.axis = axis

    def __call__(self, x):
        distances = ((x[:, None] - self.codes[...][None]) ** 2).sum(-1)
        chosen = jax.nn.one_hot(distances.argmin(-1), 3)
        nearest = chosen @ self.codes[...]
        sums = maybe_all_gather(chosen, self.axis).T @ maybe_all_gather(lax.stop_gradient(x), self.axis)
        self.codes[...] = (self.codes[...] + sums) / (
            1 + nnx.jit(maybe_psum, static_argnums=1)(chosen.sum(0), self.axis)
        )[:, None]
        return x + lax.stop_gradient(nearest - x)


class Annealed(nnx.Module):
    def __init__(self, rngs):
        self.count = nnx.Variable(jnp.zeros((), jnp.int32))
        self.scale = nnx.data(jnp.ones(()))

    def __call__(self, x):
        self.count[...] += 1
        self.scale = 0.9 * self.scale
        return self.scale * x / self.count[...]


class Observer(nnx.Module):
    """The range of its input, as quantization keeps it."""

    def __init__(self, rngs, axis=None):
        self.lowest = nnx.Variable(jnp.array(jnp.inf))
        self.axis = axis

    def __call__(self, x):
        self.lowest[...] = jnp.minimum(self.lowest[...], maybe_all_gather(lax.stop_gradient(x), self.axis).min())
        return x / (1 + jnp.abs(self.lowest[...]))


class CausalAttention(nnx.Module):
    def __init__(self, rngs):
        self.embed = nnx.Embed(8, 4, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(2, 4, decode=False, rngs=rngs)
        self.bias = nnx.Variable(jnp.triu(jnp.full((4, 4), -jnp.inf), 1))

    def __call__(self, tokens):
        hidden = self.attention(self.embed(tokens), mask=(self.bias[...] == 0)[None, None])
        return self.embed.attend(hidden)  # tied weights


def next_token(model, batch):
    logits, labels = model(batch["tokens"]), jnp.roll(batch["tokens"], -1, 1)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    return Loss(losses, jnp.broadcast_to(jnp.arange(4) < 3, losses.shape), {"accuracy": logits.argmax(-1) == labels})


# Losses that couple examples


class Towers(nnx.Module):
    def __init__(self, rngs, axis=None):
        self.left, self.right = linear(rngs), linear(rngs)
        self.axis = axis


def info_nce(model, batch):
    left, right = model.left(batch["x"]), model.right(batch["y"])
    return jax.nn.logsumexp(left @ maybe_all_gather(right, model.axis).T, axis=1) - (left * right).sum(1)


def with_metrics(metrics):
    def loss(model, batch):
        errors = squared_error(model, batch)
        return Loss(errors, metrics=metrics(errors, batch))

    return loss


# Transformations


class Stack(nnx.Module):
    """Adapters on frozen layers, which a transformation returns as if it had changed them."""

    def __init__(self, rngs, transform):
        make_layer = lambda key: nnx.LoRALinear(4, 4, lora_rank=2, rngs=nnx.Rngs(key))
        self.layers = nnx.vmap(make_layer, out_axes=1)(jax.random.split(rngs.params(), 3))
        self.transform = transform

    def __call__(self, x):
        layer = self.transform(lambda x, layer: jnp.tanh(layer(x)))
        return nnx.scan(layer, in_axes=(nnx.Carry, 1), out_axes=nnx.Carry)(x, self.layers)


class Recurrent(nnx.Module):
    def __init__(self, rngs):
        self.cell = nnx.LSTMCell(1, 4, rngs=rngs)

    def __call__(self, x):
        zeros = jnp.zeros((len(x), 4))
        return lax.scan(self.cell, (zeros, zeros), x.T[..., None])[0][1]


def convolutional(rngs):
    return nnx.Sequential(
        lambda x: jnp.einsum("bi,bj->bij", x, x)[..., None],
        nnx.Conv(1, 4, (2, 2), rngs=rngs),
        nnx.GroupNorm(4, num_groups=2, rngs=rngs),
        partial(nnx.max_pool, window_shape=(2, 2), strides=(2, 2)),
        partial(jnp.mean, axis=(1, 2)),
    )


class Sowing(nnx.Module):
    def __call__(self, x):
        self.sow(nnx.Intermediate, "penalty", jnp.abs(x))
        return x


def with_sown_penalty(model, batch):
    errors, sown = nnx.capture(squared_error, nnx.Intermediate)(model, batch)
    return errors + sum(jax.tree.leaves(sown))


class Experts(nnx.Module):
    def __init__(self, rngs):
        self.kernels = nnx.Param(jax.random.normal(rngs.params(), (2, 4, 4)))
        self.head = linear(rngs)

    def __call__(self, x):
        experts = (x[:, 0] > 0).astype(int)
        order = experts.argsort()
        return self.head(lax.ragged_dot(x[order], self.kernels[...], jnp.bincount(experts, length=2))[order.argsort()])


def on_the_host(x):
    return jax.pure_callback(np.tanh, jax.ShapeDtypeStruct(x.shape, x.dtype), x)


@jax.custom_vjp
def reversed_gradient(x):
    return x


reversed_gradient.defvjp(lambda x: (x, None), lambda _, gradient: (-gradient,))


def gradient_penalty(model, batch):
    slopes = jax.vmap(jax.grad(lambda x: model(x[None]).sum()))(batch["x"])
    return squared_error(model, batch) + slopes**2


class Fourier(nnx.Module):
    def __init__(self, rngs):
        self.filter = nnx.Param(jax.random.normal(rngs.params(), (1, 3), jnp.complex64))

    def __call__(self, x):
        return jnp.fft.irfft(jnp.fft.rfft(x) * self.filter[...])


def ctc(model, batch):
    logits = model(batch["tokens"])
    return optax.ctc_loss(logits, jnp.zeros(logits.shape[:2]), batch["tokens"][:, :2], jnp.zeros((len(logits), 2)))


# Other frameworks


def matrix_and_bias(key):
    return Variables({"kernel": jax.random.normal(key, (4, 4)), "bias": jnp.zeros(4)})


def meta_learning(params, state, batch, train, axis):
    def error(params, x, y):
        return ((x @ params["kernel"] + params["bias"] - y) ** 2).mean()

    def after_one_step(x, y):
        return error(optax.tree.add_scale(params, -0.1, jax.grad(error)(params, x, y)), -x, -y)

    return Loss(jax.vmap(after_one_step)(batch["x"], batch["y"]))


def complex_fit(params, state, batch, train, axis):
    return Loss(jnp.abs(batch["x"][:, 0] * (params["slope"] - (1 + 0.5j))) ** 2)


class LinenNetwork(linen.Module):
    axis: str | None = None

    @linen.compact
    def __call__(self, x, train):
        x = linen.SpectralNorm(linen.Dense(4))(x, update_stats=train)
        return linen.BatchNorm(not train, momentum=0.5, axis_name=self.axis)(x)


def linen_init(key):
    variables = LinenNetwork().init(key, TRAIN["x"], train=False)
    return Variables(variables["params"], variables["batch_stats"])


def linen_loss(params, state, batch, train, axis):
    y, new = LinenNetwork(axis).apply(
        {"params": params, "batch_stats": state}, batch["x"], train, mutable="batch_stats"
    )
    return Loss((y - batch["y"]) ** 2, state=new["batch_stats"])


def equinox_network(key):
    return eqx.partition(eqx.nn.MLP(4, 4, 8, depth=1, key=key), eqx.is_array)


def equinox_loss(params, state, batch, train, axis):
    model = eqx.combine(params, equinox_network(jax.random.key(0))[1])
    return Loss((jax.vmap(model)(batch["x"]) - batch["y"]) ** 2)


def batch_norm(rngs, axis=None, **options):
    return nnx.BatchNorm(4, momentum=0.5, axis_name=axis, rngs=rngs, **options)


MODELS = {
    "target network": Module(WithTarget, temporal_difference, wrt=nnx.PathContains("online")),
    "clipped weights": Module(linear, clipping),
    "projected weights": Functional(matrix_and_bias, projecting),
    "spectral norm": Module(lambda rngs: nnx.SpectralNorm(linear(rngs), rngs=rngs)),
    "weight norm": Module(lambda rngs: nnx.WeightNorm(linear(rngs), rngs=rngs)),
    "dropout turned off": Module(between_linears(lambda rngs: nnx.Dropout(0.5, deterministic=True, rngs=rngs))),
    "frozen batch norm": Module(between_linears(partial(batch_norm, use_running_average=True))),
    "synchronized batch norm": Module(between_linears(batch_norm), axis="worker"),
    "codebook": Module(between_linears(Quantizer), axis="worker"),
    "codebook over a mapped axis": Module(between_linears(Quantizer), axis="batch"),
    "counters": Module(between_linears(Annealed)),
    "running minimum": Module(between_linears(Observer), axis="worker"),
    "masked attention": Module(CausalAttention, next_token),
    "in-batch negatives": Module(Towers, info_nce, axis="worker"),
    "rank in the batch": Module(linear, with_metrics(lambda errors, _: {"rank": errors.argsort(0).argsort(0)})),
    "infinite metric": Module(linear, with_metrics(lambda errors, batch: {"mape": errors / jnp.abs(batch["y"])})),
    "scanned adapters": Module(partial(Stack, transform=nnx.jit), wrt=nnx.LoRAParam),
    "rematerialized adapters": Module(partial(Stack, transform=nnx.remat), wrt=nnx.LoRAParam),
    "lstm": Module(Recurrent),
    "convolution": Module(convolutional),
    "sown penalty": Module(between_linears(lambda rngs: Sowing()), with_sown_penalty),
    "frozen experts": Module(Experts, wrt=nnx.PathContains("head")),
    "callback": Module(lambda rngs: nnx.Sequential(on_the_host, linear(rngs))),
    "gradient reversal": Module(between_linears(lambda rngs: reversed_gradient)),
    "gradient penalty": Module(between_linears(lambda rngs: nnx.LayerNorm(4, rngs=rngs)), gradient_penalty),
    "ctc": Module(lambda rngs: nnx.Embed(8, 8, rngs=rngs), ctc),
    "complex filter": Module(between_linears(Fourier)),
    "complex fit": Functional(lambda key: Variables({"slope": jnp.zeros((), jnp.complex64)}), complex_fit),
    "meta-learning": Functional(matrix_and_bias, meta_learning),
    "linen": Functional(linen_init, linen_loss),
    "equinox": Functional(lambda key: Variables(equinox_network(key)[0]), equinox_loss),
}
