"""Chooses defaults for fine-tuning a pretrained image classifier: small relative updates, and frozen BatchNorm.

Adam moves every weight by about the learning rate, but the size of trained weights differs between models and layers.
A learning rate that trains a new head in a hundred steps would destroy layers with small weights. So each pretrained
layer's update is scaled by the size of its weights.
"""

from ml_collections import ConfigDict

from crossover_jax.trainer import models, tasks
from crossover_jax.trainer.configs.config import Setting, choose, is_open, put
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import ADAMS, NORM

# 1e-4 is the usual learning rate for fine-tuning. The head gets ten times that, so it learns within about a hundred
# steps, which is all that a few hundred photos give.
RECIPE = {"schedule.learning_rate": 1e-4, "step_factor": 10.0}


def protect_pretrained_layers(config: ConfigDict) -> None:
    """Choose small relative steps and frozen BatchNorm for fine-tuning a pretrained image classifier."""
    kind = tasks.get_task_kind(config)
    if not kind.has_head or config.model.name in models.MODELS:
        return
    if is_open(config, "relative_steps") and config.optimizer in ADAMS:
        choose(config, "relative_steps", True)
    for key, value in RECIPE.items():
        if config.relative_steps and is_open(config, key):
            choose(config, key, value)
    if config.relative_steps and (norm := kind.fixed_norm(config)):
        put(config, NORM, Setting(norm, "chosen", replaced=Setting(ABSENT, "default")))
