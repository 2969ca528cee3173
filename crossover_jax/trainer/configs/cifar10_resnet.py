"""ResNet-20 on CIFAR-10 with 16 workers and an exchange at every step: the timing task of the paper's figure 9.

    crossover-jax prepare cifar10
    crossover-jax train --config=cifar10_resnet

For hosts with accelerators; 64 images per worker and step, 200 epochs. The paper compares the speed-up of 16 workers
over 4: AllReduce 2.4, SGP 3.4, Crossover-SGD 3.3. Its caption says ResNet-50, its program builds a ResNet-18, and it
gives no accuracy. We have not run it. Everything else: `keys.py`.
"""

import ml_collections

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = default.get_config()
    config.algorithm = "crossover"  # also between hosts, where the trainer would choose another form
    config.num_workers = 16
    config.batch_size = 1024
    config.eval_batch_size = 2000
    config.epochs = 200.0

    config.dataset.name = "cifar10"
    config.dataset.augment = True

    config.model.name = "resnet20"
    config.model.options = ml_collections.ConfigDict({"norm": "batch"})

    config.schedule.learning_rate = 0.4  # 0.1 per 256 images
    return config
