"""Compiles Llama 8B in a user's own loop, as docs/sharding.md teaches it, for eight hosts of eight H100s.

    python -m experiments.own_loop_8b

The model holds its mesh, and calls cuDNN's attention in its own `shard_map`. Each GPU takes one sequence of 4,096
tokens, and recomputes its layers. This needs the extra `preflight-gpu` and JAX 0.12.1, but no GPU.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._jaxpr.cudnn import assuming_cudnn
from crossover_jax.costs.overlap import overlap
from crossover_jax.trainer.hardware.compile_only import attention_options, gpu_devices
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import total_bytes
from experiments.compile_8b import QUICK_KERNELS, TOPOLOGY

LAYERS, WIDTH, HIDDEN, HEADS, KEY_HEADS, HEAD, VOCABULARY, LENGTH = 32, 4096, 14336, 32, 8, 128, 128256, 4096
Dense = partial(nn.Dense, use_bias=False, dtype=jnp.bfloat16)
Norm = partial(nn.RMSNorm, dtype=jnp.bfloat16)


def rotate(x: jax.Array) -> jax.Array:
    """Apply rotary position embeddings to `[batch, length, heads, head]`."""
    angles = jnp.outer(jnp.arange(LENGTH), 5e5 ** -jnp.linspace(0, 1, HEAD // 2, endpoint=False))[None, :, None]
    (first, second), cos, sin = jnp.split(x, 2, -1), jnp.cos(angles), jnp.sin(angles)
    return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], -1).astype(x.dtype)


class Layer(nn.Module):
    mesh: Mesh | AbstractMesh

    @nn.compact
    def __call__(self, x: jax.Array, _: None) -> tuple[jax.Array, None]:
        by_batch = partial(jax.lax.with_sharding_constraint, shardings=NamedSharding(self.mesh, P("fsdp")))
        kernel = partial(jax.nn.dot_product_attention, is_causal=True, implementation="cudnn")
        attend = jax.shard_map(kernel, mesh=self.mesh, in_specs=P("fsdp"), out_specs=P("fsdp"), check_vma=False)
        y = Norm()(by_batch(x))
        q, k, v = (Dense(n * HEAD)(y).reshape(-1, LENGTH, n, HEAD) for n in (HEADS, KEY_HEADS, KEY_HEADS))
        x = by_batch(x + Dense(WIDTH)(attend(rotate(q), rotate(k), v).reshape(x.shape)))
        y = Norm()(x)
        return by_batch(x + Dense(WIDTH)(by_batch(nn.silu(Dense(HIDDEN)(y)) * Dense(HIDDEN)(y)))), None


class Llama(nn.Module):
    mesh: Mesh | AbstractMesh

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        layers = nn.scan(nn.remat(Layer), variable_axes={"params": 0}, split_rngs={"params": True}, length=LAYERS)
        x, _ = layers(self.mesh)(nn.Embed(VOCABULARY, WIDTH, dtype=jnp.bfloat16)(tokens), None)
        return jax.lax.with_sharding_constraint(Dense(VOCABULARY)(Norm()(x)), NamedSharding(self.mesh, P("fsdp")))


def main() -> None:
    devices = gpu_devices(TOPOLOGY)
    mesh = cj.make_mesh(8, {"fsdp": 8}, devices=devices)
    model = Llama(cj.inner_mesh(mesh).abstract_mesh)

    def init_params() -> Any:
        return Llama(mesh).init(jax.random.key(0), jnp.zeros((8, LENGTH), jnp.int32))

    shapes = jax.eval_shape(init_params)
    specs = cj.fsdp_specs(shapes, mesh)
    tx = optax.chain(cj.clip_by_global_norm(1.0), cj.crossover_adamw(3e-4, specs=specs))

    def init() -> Any:
        params = init_params()
        return params, tx.init(params)

    def loss_fn(params: Any, tokens: jax.Array) -> jax.Array:
        logits = jnp.asarray(model.apply(params, tokens[:, :-1]), jnp.float32)
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()

    def train_step(state: Any, tokens: jax.Array) -> tuple[Any, jax.Array]:
        loss, grads = jax.value_and_grad(loss_fn)(state[0], tokens)
        updates, opt_state = tx.update(grads, state[1], state[0])
        return (optax.apply_updates(state[0], updates), opt_state), loss

    places = cj.state_specs(jax.eval_shape(init), shapes, specs)
    state = cj.abstract_copies(init, mesh, specs=places)
    tokens = jax.ShapeDtypeStruct((64, LENGTH + 1), jnp.int32, sharding=NamedSharding(mesh, P(("worker", "fsdp"))))
    # Nothing can run on these devices, so `copies` is compiled under a `jit`.
    copies = jax.jit(
        partial(cj.copies, init, mesh, specs=places), out_shardings=jax.tree.map(lambda x: x.sharding, state)
    )
    step = cj.per_worker(train_step, mesh, split=["tokens"], out_specs=(places, None))
    print(f"{sum(x.size for x in jax.tree.leaves(shapes)):,} parameters")
    for name, lowered in ("copies", copies.lower()), ("step", step.lower(state, tokens)):
        compiled = lowered.compile(attention_options(devices[0]) | QUICK_KERNELS)
        size = total_bytes(compiled.memory_analysis()) / GIB
        print(f"{name}: {size:.1f} GiB per GPU; between workers: {overlap(compiled.as_text() or '', mesh)}")


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")  # before JAX starts, or the CUDA plugin would look for cuDNN
    with assuming_cudnn():
        main()
