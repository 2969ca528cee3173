"""Names what makes a run's batch too large for its examples: its devices, its simulated workers, or the user."""

from ml_collections import ConfigDict

from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.config import setting
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning.footprint import is_simulated
from crossover_jax.trainer.settings.length import warn_of_few_examples


def check_enough_examples(config: ConfigDict, num_examples: int, cluster: Cluster) -> None:
    """Warn if they are too few. `config` has its final batch, and still the preset's epochs."""
    if setting(config, "batch_size").origin != "chosen":
        num_parts, part = config.batch_size, "batch row"
    elif is_simulated(config, cluster):
        num_parts, part = config.num_workers, "worker"
    else:
        num_parts, part = cluster.num_devices, "device"
    unit = tasks.kind_of(config).example_unit
    warn_of_few_examples(config.epochs, num_examples, config.batch_size, unit=unit, num_parts=num_parts, part=part)
