"""`lm.py` with a million parameters: four layers of width 128.

    crossover-jax train --config=lm_1m

Everything else: `lm.py`.
"""

import ml_collections

from crossover_jax.trainer.configs import lm
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = lm.get_config()
    # Per layer: 4 × 128² for attention, 3 × 128 × 448 for the MLP and 2 × 128; 65,664 elsewhere. In all: 1,016,960.
    config.model.options.update({"num_layers": 4, "width": 128, "mlp_width": 448})
    return config
