"""Chooses and checks the settings of `diloco`."""

from crossover_jax.algorithms.diloco import MIN_PERIOD_RATIO, describe_unstable_feedback
from crossover_jax.backends import cpu_hosts
from crossover_jax.trainer.configs.config import is_open, with_values
from crossover_jax.trainer.configs.keys import Plan


def can_stream(config: Plan, every: int) -> bool:
    """Return whether DiLoCo can stream its outer steps with this outer optimizer and `every` inner steps."""
    return not config.diloco.isotropic and every >= MIN_PERIOD_RATIO * config.diloco.delay


def choose_streaming(config: Plan) -> Plan:
    """Turn on streaming DiLoCo, except between CPU hosts, where each step would wait for two latencies."""
    if config.algorithm != "diloco" or not is_open(config, "diloco.stream"):
        return config
    streams = can_stream(config, config.diloco.every) and not cpu_hosts.are_in_use()
    return with_values(config, {"diloco.stream": streams})


def check_error_decay(config: Plan) -> None:
    """Raise `ValueError` for error feedback with which training diverges."""
    problem = describe_unstable_feedback("config.diloco.error_decay", config.diloco.error_decay, config.diloco.wire)
    if config.algorithm == "diloco" and problem:
        raise ValueError(problem)
