"""A classifier of your own images, from given weights or from noise: the config of --data with images.

    crossover-jax train --model=microsoft/resnet-50 --data=photos/

Everything else: `keys.py`. `--config.key=value` changes one key.
"""

import ml_collections

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = default.get_config()
    config.num_workers = None  # one for each host
    config.batch_size = 32  # of all workers together
    config.eval_batch_size = 32
    config.dataset.name = "files"
    config.dataset.held_out = 0.1

    config.schedule.learning_rate = 1e-3
    config.optimizer = "adamw"
    config.adamw.b2 = 0.999
    config.adamw.weight_decay = 0.01
    config.leave_open("batch_size", "eval_batch_size", "epochs")  # to be fitted to the data and the devices
    config.leave_open("optimizer", "schedule.learning_rate")
    return config
