"""A small Qwen3 in Tunix, sharded over each island's devices."""

import counting
import jax
import numpy as np
import optax
import tunix_adapter
from flax import nnx
from tunix.models.qwen3 import model as qwen3
from tunix.sft import checkpoint_manager, checkpoint_options, peft_trainer

from crossover_jax import islands

CONFIG = qwen3.ModelConfig(
    num_layers=1,
    vocab_size=counting.VOCABULARY,
    embed_dim=32,
    hidden_dim=64,
    num_heads=2,
    head_dim=16,
    num_kv_heads=2,
    rope_theta=10_000,
    norm_eps=1e-6,
)


def make_model(mesh: jax.sharding.Mesh, config: qwen3.ModelConfig = CONFIG, seed: int = 0) -> nnx.Module:
    model = qwen3.Qwen3(config, rngs=nnx.Rngs(seed))
    nnx.update(model, jax.device_put(nnx.state(model), nnx.get_named_sharding(nnx.state(model), mesh)))
    return model


def make_mesh() -> jax.sharding.Mesh:
    return jax.sharding.Mesh(np.reshape(jax.devices(), (-1, 1)), ("fsdp", "tp"))


def compute_logits(model: nnx.Module, tokens: jax.Array) -> jax.Array:
    rows, length = tokens.shape
    positions, mask = np.tile(np.arange(length), (rows, 1)), np.tile(np.tri(length, dtype=bool), (rows, 1, 1))
    return model(tokens, jax.numpy.asarray(positions), None, jax.numpy.asarray(mask))[0]


def loss_fn(model: nnx.Module, tokens: jax.Array) -> jax.Array:
    return counting.next_token_loss(compute_logits(model, tokens), tokens)


def train(member: islands.Member, folder: str) -> None:
    saving = checkpoint_options.checkpointing_options_from_dict({"save_interval_steps": counting.SAVE_EVERY})
    config = peft_trainer.TrainingConfig(
        max_steps=counting.STEPS,
        eval_every_n_steps=counting.STEPS,
        checkpoint_root_directory=folder,
        checkpointing_options=saving,
    )
    optimizer = optax.adamw(optax.cosine_decay_schedule(counting.LEARNING_RATE, counting.STEPS))
    with make_mesh() as mesh:
        trainer = peft_trainer.PeftTrainer(make_model(mesh), optimizer, config).with_loss_fn(loss_fn)
        tunix_adapter.attach(trainer, member)
        trainer.train({"tokens": tokens} for tokens in counting.batches(member.index, member.seed))


def load(folder: str) -> tuple[nnx.State, counting.Logits]:
    model = make_model(make_mesh())
    checkpoint_manager.CheckpointManager(folder).maybe_restore(model)
    return nnx.state(model), lambda tokens: nnx.jit(compute_logits)(model, tokens)


if __name__ == "__main__":
    counting.main(train, load)
