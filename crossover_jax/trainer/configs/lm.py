"""Eight workers train a byte-level decoder of 0.15 million parameters with Crossover-SGD: what `make lm` runs.

    crossover-jax train --config=lm

The text is Python's standard library, as in `decoder.py`. Evaluation uses ten slices of its second-to-last tenth, on
which learning rates are tuned; the last tenth, "test", is for the end of a study. What it reaches is in
experiments/studies/README.md, and all other keys are in `keys.py`.
"""

import sysconfig

import ml_collections

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = default.get_config()
    config.batch_size = 64  # of all workers together: 4096 bytes
    config.steps = 800
    config.eval_every = 0.15  # epochs
    config.eval_batch_size = 256  # on a mesh, a multiple of the number of devices

    config.dataset.name = "text"
    config.dataset.data_dir = f"{sysconfig.get_path('stdlib')}/*.py"  # a file, a folder or a pattern of files
    slices = [f"validation[{i}%:{i + 1}%]" for i in range(0, 100, 10)]  # all of it would take longer than training
    config.dataset.eval_split = "+".join(slices)
    config.dataset.sequence = 64  # bytes per example

    # Per layer: 4 × 64² for attention, 3 × 64 × 224 for the MLP and 2 × 64; 32,832 outside the layers. In all: 151,872.
    config.model.name = "decoder"
    config.model.options = ml_collections.ConfigDict(
        {"num_layers": 2, "width": 64, "num_heads": 4, "mlp_width": 224, "remat": False, "dtype": "float32"}
    )

    config.schedule.learning_rate = 0.016
    config.schedule.cosine.end = 0.1
    config.optimizer = "adamw"
    config.adamw.b2 = 0.99
    config.adamw.weight_decay = 0.1
    config.clip_norm = 1.0

    config.crossover.rounds = 3
    config.crossover.wire = "int8"
    config.leave_open("batch_size", "eval_batch_size")  # to be rounded up to what the devices can share
    config.leave_open("eval_every")
    return config
