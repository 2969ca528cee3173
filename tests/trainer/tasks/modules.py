"""Small NNX models in the styles of Flax's examples, Tunix, Bonsai and qwix."""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import qwix
from flax import nnx
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

RNG = np.random.default_rng(0)
DATA = {"token": RNG.integers(0, 16, (32, 4)), "label": RNG.integers(0, 4, 32)}


class Plain(nnx.Module):
    def __init__(self, *, rngs, specs=(None, None, None)):
        def init(spec):
            return nnx.with_partitioning(nnx.initializers.normal(0.3), spec) if spec else nnx.initializers.normal(0.3)

        self.embed = nnx.Embed(16, 8, embedding_init=init(specs[0]), rngs=rngs)
        self.up = nnx.Linear(8, 16, kernel_init=init(specs[1]), use_bias=False, rngs=rngs)
        self.down = nnx.Linear(16, 4, kernel_init=init(specs[2]), use_bias=False, rngs=rngs)

    def __call__(self, tokens, rngs=None):
        return self.down(self.activation(self.up(self.embed(tokens).mean(1)), rngs))

    def activation(self, x, rngs):
        return nnx.relu(x)


class Normalized(Plain):
    def __init__(self, *, rngs, rate=0.0, axis_name=None):
        super().__init__(rngs=rngs)
        self.norm = nnx.BatchNorm(16, axis_name=axis_name, rngs=rngs)
        self.dropout = nnx.Dropout(rate)

    def activation(self, x, rngs):
        return self.dropout(self.norm(x), rngs=rngs)


class Annotated(Plain):
    def __init__(self, rngs, fsdp="fsdp", tensor="tp"):
        super().__init__(rngs=rngs, specs=((tensor, fsdp), (fsdp, tensor), (fsdp, tensor)))


@jax.custom_vjp
def halving_gradient(x):
    return x


halving_gradient.defvjp(lambda x: (x, None), lambda _, g: (jax.lax.with_sharding_constraint(g / 2, P("fsdp")),))


class Constrained(Annotated):
    def activation(self, x, rngs):
        @jax.checkpoint
        def layer(x, _):
            x = jax.lax.with_sharding_constraint(nnx.relu(x), P("fsdp", "tp"))
            return halving_gradient(x) * np.linspace(1, 2, 16, dtype=np.float32)[None], None

        return jax.lax.cond(x.sum() < 1e6, lambda: jax.lax.scan(layer, x, length=2)[0], lambda: x)


class Explicit(Annotated):
    def __call__(self, tokens, rngs=None):
        x = self.embed.embedding[...].at[tokens].get(out_sharding=P("fsdp", None, "tp")).mean(1)
        x = nnx.relu(self.up(x, out_sharding=P("fsdp", "tp")))
        return jax.sharding.reshard(self.down(x, out_sharding=P("fsdp")), P())


class Mapped(Annotated):
    mesh = None

    def activation(self, x, rngs):
        def normalize(part):
            return nnx.relu(part) * jax.lax.rsqrt(jax.lax.psum((part**2).sum(1, keepdims=True), "tp"))

        return jax.shard_map(normalize, mesh=self.mesh, in_specs=P("fsdp", "tp"), out_specs=P("fsdp", "tp"))(x)


def with_lora(rngs, **options):
    provider = qwix.LoraProvider(module_path="up|down", rank=2, alpha=4.0, **options)
    with nnx.use_eager_sharding(False):
        return qwix.apply_lora_to_model(Annotated(rngs), provider, jnp.zeros((2, 4), int), rngs=rngs)


def loss(model, batch, rngs):
    return optax.softmax_cross_entropy_with_integer_labels(model(batch["token"], rngs), batch["label"])


def own_mesh(axis_type):
    return None if axis_type is None else jax.make_mesh((2, 2), ("fsdp", "tp"), (axis_type,) * 2)


class Style(NamedTuple):
    build: Any
    is_built: bool = False
    axis_type: AxisType | None = None  # of the mesh that the user has set
    wrt: Any = None


STYLES = {
    "keyword rngs": Style(Plain),
    "loaded": Style(Plain, is_built=True),
    "batch norm": Style(Normalized),
    "named axis": Style(partial(Normalized, axis_name="batch")),
    "annotated": Style(Annotated),
    "constraints": Style(Constrained, is_built=True, axis_type=AxisType.Auto),
    "explicit": Style(Explicit, axis_type=AxisType.Explicit),
    "shard_map": Style(Mapped, axis_type=AxisType.Auto),
    "lora": Style(with_lora, is_built=True, wrt=nnx.LoRAParam),
    "lora on nf4": Style(partial(with_lora, weight_qtype="nf4"), wrt=nnx.LoRAParam),
}
