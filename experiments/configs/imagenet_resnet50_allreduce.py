"""AllReduce-SGD on ImageNet as the paper ran it (figures 6 to 8): ResNet-50, global batch 86,016, LARS, 90 epochs.

    crossover-jax train --config=experiments/configs/imagenet_resnet50_allreduce.py --workdir=runs/allreduce

8 workers of one accelerator each. The paper's top-1: 75.67 (4 nodes of 2 V100). We have not run it. Everything else:
`as_the_paper` in `imagenet.py`.
"""

import ml_collections

from crossover_jax.trainer.configs import imagenet


def get_config() -> ml_collections.ConfigDict:
    config = imagenet.as_the_paper()
    config.algorithm = "allreduce"
    return config
