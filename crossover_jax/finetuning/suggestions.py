"""Suggests the values that follow from a run's preset together with this extension's keys."""

from crossover_jax.trainer.configs.config import basis, with_suggestions
from crossover_jax.trainer.configs.keys import FILES, RATE, Plan
from crossover_jax.trainer.data import DATASETS

LORA_RATE = 2e-4
PRESET_RECIPES = {"cifar10_resnet": "cifar10", "imagenet": "imagenet2012"}


def suggest(request: Plan) -> Plan:
    """Give adapters their learning rate, and a data set of TFDS the recipe of the preset's own data set."""
    preset = basis(request).preset
    if preset == "finetune" and request["lora.rank"] is not None:
        request = with_suggestions(request, {RATE: LORA_RATE})
    if request.task is None and request.dataset.name not in (*DATASETS, FILES):
        request = with_suggestions(request, {"dataset.recipe": PRESET_RECIPES.get(preset or "", "fashion_mnist")})
    return request
