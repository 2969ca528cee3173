"""Measures a run's peak device memory and model FLOPs utilization (MFU)."""

from functools import partial
from typing import Any

import jax

from crossover_jax._base.memory_stats import peak_bytes
from crossover_jax.costs.traced import operations
from crossover_jax.trainer.hardware import memory
from crossover_jax.trainer.hardware.gpus import GPUS
from crossover_jax.trainer.task import Task, get_language_model
from crossover_jax.trainer.tasks.loss import training_loss
from crossover_jax.trainer.tasks.variables import first_variables, to_shape_dtype

PyTree = Any
# For dense 16-bit matmuls, by the kind of device.
PEAK_TERAFLOPS = {gpu.device_kind: gpu.teraflops for gpu in GPUS.values()} | {
    "NVIDIA A100-PCIE-40GB": 312,
    "NVIDIA A100 80GB PCIe": 312,
    "NVIDIA H100 PCIe": 756,
    "TPU v4": 275,
    "TPU v5 lite": 197,
    "TPU v5": 459,
    "TPU v5p": 459,
    "TPU v6 lite": 918,
    "TPU7x": 1155,  # a device is one of a chip's two cores
}


class Utilization:
    """Measures peak memory and model FLOPs utilization, for workers with `examples_per_worker` in a step."""

    def __init__(self, task: Task, examples_per_worker: int, micro_batches: int):
        self._task = task
        self._examples = examples_per_worker // micro_batches
        self._micro_batches = micro_batches
        self._flops: float | None = None

    def row(self, steps_per_second: float, params: PyTree) -> dict[str, float]:
        """Return the metrics `peak_memory_bytes` and `mfu`, as far as they are known for the devices.

        The leaves of `params` are `[workers, ...]`.
        """
        leaf = jax.tree.leaves(params)[0]
        row: dict[str, float] = {}
        peaks = [peak_bytes(memory.memory_stats(device)) for device in leaf.sharding.addressable_devices]
        if any(peaks):
            row["peak_memory_bytes"] = max(peaks)
        teraflops = [PEAK_TERAFLOPS.get(device.device_kind, 0) for device in leaf.sharding.device_set]
        if all(teraflops):
            if self._flops is None:
                with jax.transfer_guard("allow"):  # tracing may make constants
                    self._flops = self._micro_batches * model_flops(self._task, self._examples)
            if self._flops:
                row["mfu"] = len(leaf) * self._flops * steps_per_second / (1e12 * sum(teraflops))
        return row


def model_flops(task: Task, examples: int) -> float:
    """Count the matmul FLOPs of a forward and backward pass without rematerialization; 0 if unknown."""
    batch = task.train_data.shapes(examples)
    # Use a formula for language models: their loops skip masked blocks, which a jaxpr does not show.
    if model := get_language_model(task):
        if task.unit != "token" or "tokens" not in batch:  # a user's loss may call the model any number of times
            return 0.0
        sequence = batch["tokens"].shape[1]
        return examples * sequence * model.flops_per_token(sequence, frozen=task.frozen is not None)
    params, state, _ = jax.eval_shape(partial(first_variables, task, 0))
    frozen = jax.tree.map(to_shape_dtype, task.frozen)
    key = jax.eval_shape(jax.random.key, 0)
    forward = operations(partial(training_loss, task), params, state, batch, key, frozen, axes={"worker": 1})
    # For each matmul, the backward pass has one for the input's gradient, and one for the weights' unless they are
    # frozen.
    return forward * (3 if frozen is None else 2)
