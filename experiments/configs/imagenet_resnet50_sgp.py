"""SGP on ImageNet as the paper ran it (figures 6 to 8), with one peer per round.

    crossover-jax train --config=experiments/configs/imagenet_resnet50_sgp.py --workdir=runs/sgp

8 workers of one accelerator each. The paper's top-1: 75.35, and 73.13 with 64 workers (--config.num_workers=64, 32
images per micro-batch). We have not run it. The authors' scripts have versions with one, two and three peers
(--config.sgp.peers=2); it is unknown which made the figures. Everything else: `as_the_paper` in `imagenet.py`.
"""

import ml_collections

from crossover_jax.trainer.configs import imagenet


def get_config() -> ml_collections.ConfigDict:
    config = imagenet.as_the_paper()
    config.algorithm = "sgp"
    return config
