"""How the islands of a config exchange their parameters."""

from typing import Any

from crossover_jax import islands
from crossover_jax.trainer.configs.config import is_given
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import CUTS, NUM_ROW_SEGMENTS

ALGORITHMS = ("crossover", "diloco")
BETWEEN_ISLANDS = {"diloco.stream": True, "diloco.isotropic": False}  # islands always run DiLoCo with these values


def exchange_arguments(config: Plan) -> dict[str, Any]:
    """Translate the config's gossip or DiLoCo settings into arguments of `islands.Island`.

    Raises `ValueError` for settings that islands do not support.
    """
    if config.algorithm not in ALGORITHMS:
        raise ValueError(f"`config.algorithm` must be 'crossover' or 'diloco' for islands, got {config.algorithm!r}.")
    if config.algorithm == "crossover":
        keys = config.crossover
        cut = CUTS[keys.cut](keys.segments or NUM_ROW_SEGMENTS)
        return {"cut": cut, "wire": keys.wire, "every": keys.local_steps, "rounds": keys.rounds}
    for key, value in BETWEEN_ISLANDS.items():
        if is_given(config, key) and config[key] != value:
            raise ValueError(f"`config.{key}` must be {value} for islands, got {config[key]}: leave it out.")
    keys = config.diloco
    try:
        algorithm = islands.Diloco(
            keys.every,
            keys.delay,
            keys.learning_rate,
            keys.momentum,
            keys.wire,
            keys.error_decay,
            offload=keys["offload"],
            refuse_outliers=config.diloco.refuse_outliers,
        )
    except ValueError as error:
        raise ValueError(f"In `config.diloco`, {error}") from None
    return {"algorithm": algorithm}
