"""`decoder.py` with 1.03 billion parameters, for pods: 20 layers of width 2048, sequences of 2048 bytes, bfloat16.

    crossover-jax preflight --config=decoder_1b --topology=v5p:4x4x4

compiles it for a pod, without needing one: four workers, each sharded over 16 chips. We have never trained it.
Everything else: `decoder.py`.
"""

import ml_collections

from crossover_jax.trainer.configs import decoder
from crossover_jax.trainer.configs.config import preset


@preset
def get_config() -> ml_collections.ConfigDict:
    config = decoder.get_config()
    config.num_workers = 4
    config.inner.fsdp = 16
    config.dataset.eval_split = "test"
    config.dataset.sequence = 2048

    # Per layer: 4 × 2048² for attention, 3 × 2048 × 5632 for the MLP and 2 × 2048; 1.1 million outside the layers.
    options = {
        "num_layers": 20,
        "width": 2048,
        "num_heads": 16,
        "mlp_width": 5632,
        "remat": True,
        "dtype": "bfloat16",
    }
    config.model.options.update(options)

    config.schedule.learning_rate = 3e-4
    config.schedule.warmup = 0.01

    config.batch_size = 256
    config.eval_batch_size = 256
    config.steps = 20_000
    config.checkpoint.every = 500  # 12 GB per worker: parameters and Adam's moments
    return config
