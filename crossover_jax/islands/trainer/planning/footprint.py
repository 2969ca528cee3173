"""Estimates an island's memory per device from shapes: that of one worker, and its messages and reference weights."""

from crossover_jax.islands.trainer.planning.sizes import IslandSizes
from crossover_jax.islands.trainer.program import single_island_config
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning.footprint import Footprint
from crossover_jax.trainer.task import Task


class IslandFootprint(Footprint):
    """The `Footprint` of one island of the run that `config` describes. It counts the outer state as offloaded."""

    def __init__(self, config: Plan, task: Task, cluster: Cluster):
        optimizer = make_optimizer(config, num_steps=1000, roles=task.roles)
        super().__init__(single_island_config(config), task, cluster, optimizer)
        self.island = IslandSizes(config, self._program, cluster)

    def estimate(self, fsdp: int, micro_batches: int) -> float:
        exchange_bytes = self.island.device_bytes(self.held(fsdp).parameters, is_offloaded=True)
        return super().estimate(fsdp, micro_batches) + exchange_bytes

    def fits_without_offloading(self, fsdp: int, micro_batches: int) -> bool:
        """Return whether the run fits with a margin, with DiLoCo's outer state on the devices."""
        is_offloaded = self.island.is_offloaded(self.upper_bound(fsdp, micro_batches))
        return not is_offloaded and self.fits_with_margin(fsdp, micro_batches)
