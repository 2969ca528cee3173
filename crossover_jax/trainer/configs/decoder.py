"""Eight workers train a small byte-level decoder on Python's own standard library with Crossover-SGD.

    JAX_NUM_CPU_DEVICES=8 crossover-jax train --config=decoder

Nothing is downloaded: the text is the modules next to `os.py`, 4.7 MB in Python 3.11. After 400 steps, 347 s on two
busy cores, the averaged model's loss is 1.609 (2.32 bits per byte; before training, 8 and more). It predicts 57 % of
the bytes. Everything else: `keys.py`.
"""

import sysconfig

import ml_collections

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = default.get_config()
    config.batch_size = 32  # of all workers together
    config.steps = 400
    config.eval_batch_size = 128  # on a mesh, a multiple of the number of devices

    config.dataset.name = "text"
    config.dataset.data_dir = f"{sysconfig.get_path('stdlib')}/*.py"  # a file, a folder or a pattern of files
    config.dataset.train_split = "train+validation"  # nothing is tuned here
    config.dataset.eval_split = "test[:25%]"  # a quarter of the last tenth of the bytes
    config.dataset.sequence = 128  # bytes per example

    config.model.name = "decoder"
    config.model.options = ml_collections.ConfigDict(
        {
            "num_layers": 4,
            "width": 128,
            "num_heads": 4,
            "mlp_width": 384,
            "remat": False,  # True: keep only each layer's input, and recompute the layer for its gradient
            "dtype": "float32",
        }
    )

    config.schedule.learning_rate = 4e-3
    config.optimizer = "adamw"
    config.adamw.b2 = 0.95
    config.adamw.weight_decay = 0.1
    return config
