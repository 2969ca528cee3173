"""Fine-tune a language model of Hugging Face, with one worker for each host: the config of --model with such a model.

    crossover-jax train --model=HuggingFaceTB/SmolLM2-135M-Instruct --data=chat.jsonl --lora=16

With --lora the learning rate is `LORA_RATE`, unless you set one. Everything else: `keys.py`.
`--config.key=value` changes one key.
"""

import ml_collections

from crossover_jax.finetuning.suggestions import LORA_RATE
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import preset

FULL_RATE = 2e-5


@preset
def get_config(variant: str = "") -> ml_collections.ConfigDict:
    """Return the preset for fine-tuning a language model.

    `variant` is "lora" for the learning rate of adapters, or "task" for a user's task around the model.
    """
    config = default.get_config()
    config.num_workers = None  # one for each host
    config.batch_size = None  # eight rows for each worker, if that suits the data
    config.micro_batches = None  # so that a device holds 2,048 tokens at a time
    config.eval_batch_size = None
    config.epochs = 1.0
    config.eval_every = 0.25  # epochs
    config.log_every = 5

    config.model.name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    config.dataset.name = "files"
    config.dataset.sequence = 1024

    config.schedule.learning_rate = FULL_RATE
    config.schedule.warmup = 0.03
    config.optimizer = "adamw"
    config.adamw.b2 = 0.999
    config.adamw.weight_decay = 0.0
    config.clip_norm = 1.0
    config.leave_open("schedule.learning_rate", "optimizer", "epochs", "schedule.warmup", "dataset.sequence")
    config.leave_open("eval_every")
    if variant == "lora":
        config.schedule.learning_rate = LORA_RATE
    if variant == "task":  # a stored run may have begun with the values of `task.py`
        config.leave_open("log_every", "adamw.weight_decay", "clip_norm")
        config.leave_open("dataset.name", "dataset.augment")
    return config
