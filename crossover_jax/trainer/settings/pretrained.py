"""The recipe for a pretrained classifier: short steps in its layers, whose BatchNorm keeps its statistics.

Adam moves every weight by about the learning rate, but the size of trained weights differs between models and layers.
The rate at which a new head learns in a hundred steps would undo what the smaller ones have learned.
"""

from ml_collections import ConfigDict

from crossover_jax.trainer import models, tasks
from crossover_jax.trainer.configs.config import Setting, choose, is_open, put
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.images import HEAD_RATE
from crossover_jax.trainer.configs.keys import ADAMS, NORM


def protect_pretrained_layers(config: ConfigDict) -> None:
    """Choose `relative_steps` for Adam at a head's rate, and then freeze BatchNorm. A lower rate is meant for all."""
    kind = tasks.kind_of(config)
    if not kind.has_head or config.model.name in models.MODELS:
        return
    if is_open(config, "relative_steps") and config.optimizer in ADAMS and config.schedule.learning_rate >= HEAD_RATE:
        choose(config, "relative_steps", True)
    if config.relative_steps and (norm := kind.fixed_norm(config)):
        put(config, NORM, Setting(norm, "chosen", replaced=Setting(ABSENT, "default")))
