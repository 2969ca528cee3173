"""Chooses the defaults that depend on neither the devices nor the size of the data."""

from crossover_jax.trainer import models, tasks
from crossover_jax.trainer.configs.config import is_fixed, is_given, is_open, with_suggestions, with_values
from crossover_jax.trainer.configs.keys import ADAMS, BY_TIME, NORM, RATE, Plan

# 1e-4 is the usual learning rate for fine-tuning. The head gets ten times that, so it learns within about a hundred
# steps, which is all that a few hundred photos give.
PRETRAINED_RECIPE = {RATE: 1e-4, "step_factor": 10.0}


def choose_checkpoint_interval(config: Plan) -> Plan:
    """Let the user's minutes between checkpoints replace a preset's number of steps."""
    if is_given(config, "checkpoint.minutes") and not is_fixed(config, "checkpoint.every"):
        return with_values(config, {"checkpoint.every": BY_TIME})
    return config


def protect_pretrained_layers(config: Plan) -> Plan:
    """Choose small relative steps and frozen BatchNorm for fine-tuning a pretrained image classifier.

    Adam moves every weight by about the learning rate, but the size of trained weights differs between models and
    layers. A learning rate that trains a new head in a hundred steps would destroy layers with small weights. So each
    pretrained layer's update is scaled by the size of its weights.
    """
    kind = tasks.get_task_kind(config)
    if not kind.has_head or config.model.name in models.MODELS:
        return config
    if is_open(config, "relative_steps") and config.optimizer in ADAMS:
        config = with_values(config, {"relative_steps": True})
    if not config.relative_steps:
        return config
    if not is_fixed(config, NORM) and (norm := kind.fixed_norm(config)):
        config = with_values(config, {NORM: norm})
    return with_suggestions(config, PRETRAINED_RECIPE)
