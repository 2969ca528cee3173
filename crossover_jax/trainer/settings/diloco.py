"""Chooses and checks the settings of `diloco`. A stored run keeps its own."""

from ml_collections import ConfigDict

from crossover_jax.algorithms.diloco import MIN_PERIOD_RATIO, describe_unstable_feedback
from crossover_jax.backends import cpu_hosts
from crossover_jax.trainer.configs.config import choose, is_open, with_values
from crossover_jax.trainer.settings.stored import StoredSettings

# Islands always run DiLoCo with these values.
BETWEEN_ISLANDS = {"diloco.stream": True, "diloco.isotropic": False}


def can_stream(config: ConfigDict, every: int) -> bool:
    """Return whether DiLoCo can stream its outer steps with this outer optimizer and `every` inner steps."""
    return not config.diloco.isotropic and every >= MIN_PERIOD_RATIO * config.diloco.delay


def choose_streaming(config: ConfigDict) -> None:
    """Turn on streaming DiLoCo, except between CPU hosts, where each step would wait for two latencies."""
    if config.algorithm == "diloco" and is_open(config, "diloco.stream"):
        choose(config, "diloco.stream", can_stream(config, config.diloco.every) and not cpu_hosts.are_in_use())


def check_error_decay(config: ConfigDict, recorded: StoredSettings) -> None:
    """Raise `ValueError` for error feedback with which training diverges."""
    is_stored = all(recorded.values.get(key) == config[key] for key in ("diloco.wire", "diloco.error_decay"))
    problem = describe_unstable_feedback("config.diloco.error_decay", config.diloco.error_decay, config.diloco.wire)
    if config.algorithm == "diloco" and problem and not is_stored:
        raise ValueError(problem)


def choose_island_outer_steps(config: ConfigDict) -> ConfigDict:
    """Return an island's config with the `diloco` keys that islands cannot vary set to their fixed values."""
    if config.algorithm != "diloco":
        return config
    return with_values(config, BETWEEN_ISLANDS)
