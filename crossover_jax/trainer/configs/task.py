"""A task of your own, with AdamW and one worker for each host: the config of --task.

    crossover-jax train --task=my_task.py:make_task

Everything else: `keys.py`. `--config.key=value` changes one key.
"""

import ml_collections

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = default.get_config()
    config.num_workers = None  # one for each host
    config.batch_size = 128  # of all workers together
    config.eval_batch_size = 128
    config.dataset.augment = True  # the task's `preprocess` is given a random generator in training

    config.schedule.learning_rate = 4e-3  # at 1e-3, ten epochs of a small data set end before it is learned
    config.optimizer = "adamw"
    config.adamw.b2 = 0.999
    config.adamw.weight_decay = 0.01
    config.leave_open("batch_size", "eval_batch_size", "epochs")  # to be fitted to the data and the devices
    config.leave_open("optimizer", "schedule.learning_rate")
    return config
