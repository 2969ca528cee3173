"""Eight workers train a small ResNet on the full Fashion-MNIST with Crossover-SGD: what `make train` runs.

    crossover-jax train --config=fashion_mnist

Everything else: `keys.py`. `--config.key=value` changes one key.
"""

import ml_collections

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = default.get_config()
    config.dataset.name = "fashion_mnist"
    config.model.name = "resnet8"
    config.model.options = ml_collections.ConfigDict({"width": 16, "stem_stride": 2, "norm": "batch"})
    return config
