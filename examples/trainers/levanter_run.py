"""A small Llama in Levanter, sharded over each island's devices."""

import pathlib

import counting
import haliax as hax
import jax
import levanter_adapter
from levanter import checkpoint
from levanter.distributed import DistributedConfig
from levanter.layers.attention import AttentionMask
from levanter.models.llama import LlamaConfig, LlamaLMHeadModel
from levanter.optim.config import AdamConfig
from levanter.tracker import NoopConfig
from levanter.trainer import Trainer, TrainerConfig

from crossover_jax import islands

AXES = ("batch", "position")


def make_model() -> LlamaLMHeadModel:
    sizes = {"hidden_dim": 32, "intermediate_dim": 64, "num_layers": 1, "num_heads": 2, "num_kv_heads": 2}
    config = LlamaConfig(max_seq_len=counting.LENGTH, **sizes)
    return config.build(hax.Axis("vocab", counting.VOCABULARY), key=jax.random.PRNGKey(0))


def compute_logits(model: LlamaLMHeadModel, tokens: jax.Array) -> jax.Array:
    return model(hax.named(tokens, AXES), AttentionMask.causal()).array


def loss_fn(model: LlamaLMHeadModel, tokens: hax.NamedArray, key: jax.Array | None = None) -> jax.Array:
    return counting.next_token_loss(compute_logits(model, tokens.array), tokens.array)


def make_config(folder: str) -> TrainerConfig:
    """Make a config for Levanter that uses no tracker and looks for no cluster."""
    saving = checkpoint.CheckpointerConfig(
        folder, keep=[{"every": counting.SAVE_EVERY}], append_run_id_to_base_path=False
    )
    return TrainerConfig(
        id="counting",
        num_train_steps=counting.STEPS,
        train_batch_size=counting.BATCH,
        checkpointer=saving,
        tracker=NoopConfig(),
        distributed=DistributedConfig(initialize_jax_distributed=False),
        require_accelerator=False,
        log_dir=pathlib.Path(folder, "logs"),
        log_jaxprs=False,
        log_xla_hlo=False,
    )


def train(member: islands.Member, folder: str) -> None:
    config = make_config(folder)
    config.initialize()
    with Trainer(config, AdamConfig(counting.LEARNING_RATE).build(counting.STEPS), loss_fn) as trainer:
        state = trainer.initial_state(jax.random.PRNGKey(member.seed), model_init=make_model)
        state = levanter_adapter.attach(trainer, state, member)
        trainer.train(state, (hax.named(tokens, AXES) for tokens in counting.batches(member.index, member.seed)))


def load(folder: str) -> tuple[LlamaLMHeadModel, counting.Logits]:
    with make_config(folder).use_device_mesh():
        last = checkpoint.discover_latest_checkpoint(folder)
        model = checkpoint.load_checkpoint(jax.eval_shape(make_model), last, subpath="model")

    def logits(tokens: jax.Array) -> jax.Array:
        with make_config(folder).use_device_mesh():
            return jax.jit(compute_logits)(model, tokens)

    return model, logits


if __name__ == "__main__":
    counting.main(train, load)
