"""Hierarchical Crossover-SGD on ImageNet as the paper ran it (figure 8): 64 accelerators in 8 gossiping groups.

    crossover-jax train --config=experiments/configs/imagenet_resnet50_hierarchical.py --workdir=runs/groups

8 workers of 8 accelerators each; every accelerator has 32 images of a micro-batch and its own BatchNorm statistics. The
paper's top-1: 75.73. We have not run it. Everything else: `imagenet_resnet50_crossover.py`.
"""

import ml_collections

from crossover_jax.trainer.configs import imagenet


def get_config() -> ml_collections.ConfigDict:
    config = imagenet.as_the_paper()
    config.algorithm = "crossover_paper"
    config.schedule.learning_rate = 11.0
    config.model.options.bn_groups = 8
    return config
