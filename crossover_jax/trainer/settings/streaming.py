"""Whether the outer steps of a new run of `diloco` stream."""

from ml_collections import ConfigDict

from crossover_jax.backends import cpu_hosts
from crossover_jax.trainer.configs.config import choose, is_open

LEAST_DELAYS = 4  # in a period: the steps of the delay are overwritten


def can_stream(config: ConfigDict, every: int) -> bool:
    """Whether streaming suits the config's outer optimizer, and loses little of a period of `every` steps."""
    return not config.diloco.isotropic and every >= LEAST_DELAYS * config.diloco.delay


def choose_streaming(config: ConfigDict) -> None:
    """Stream, except between CPU hosts: they overlap nothing, so each step would wait for two latencies."""
    if config.algorithm == "diloco" and is_open(config, "diloco.stream"):
        choose(config, "diloco.stream", can_stream(config, config.diloco.every) and not cpu_hosts.are_in_use())
