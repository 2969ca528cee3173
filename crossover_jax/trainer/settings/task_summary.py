"""Summarizes a user's task, so that a misread model or data set shows before the first step."""

from typing import Any

import jax
from jax.sharding import AbstractMesh

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.program import variable_specs
from crossover_jax.trainer.task import Task, Variables
from crossover_jax.trainer.tasks.nnx import ModuleTask
from crossover_jax.trainer.tasks.sharding import axis_names, unknown_axes
from crossover_jax.trainer.tasks.variables import by_name, count_parameters, to_shape_dtype

PyTree = Any


def report_task(config: Plan, task: Task, params: PyTree) -> None:
    """Print the numbers of parameters and the shapes of a batch. `params` are the shapes of the trained ones."""
    axis_sizes = {axis: config.inner[axis] for axis in ("fsdp", "tensor") if config.inner[axis] > 1}
    mesh: Any = AbstractMesh(tuple(axis_sizes.values()), tuple(axis_sizes))
    shapes = Variables(params, frozen=jax.tree.map(to_shape_dtype, task.frozen))
    specs = variable_specs(config, task, mesh, shapes)
    sharded = jax.tree.map(lambda leaf, spec: leaf if axis_names(spec) else None, shapes, specs)
    num_trained, num_frozen, num_sharded = map(count_parameters, (params, shapes.frozen, sharded))
    processes.say(f"parameters: {num_trained:,} trained, {num_frozen:,} frozen, {num_sharded:,} sharded")
    batch = by_name(task.train_data.shapes(config.batch_size))
    processes.say("batch: " + ", ".join(f"{name} {x.dtype}{list(x.shape)}".strip() for name, x in batch.items()))

    if isinstance(task, ModuleTask) and task.trains_lora_base:
        raise ValueError(
            "`wrt` of `nnx_task` must be given for a model with LoRA adapters, got None, which trains its base too: "
            "pass `wrt=nnx.LoRAParam` to train only the adapters, or `wrt=nnx.Param` to train everything.",
        )
    if axis_sizes and (names := unknown_axes(task)):
        processes.say(
            f'WARNING: nothing is sharded over the model\'s axes {names}. Call them "fsdp" or "tensor" in `specs`, or '
            "map each to one of these or to None in the `axes` of `nnx_task`."
        )
    for axis, size in axis_sizes.items():
        if axis not in axis_names(specs):
            processes.say(
                f"WARNING: --config.inner.{axis}={size} shards no parameter: name that axis in the task's `specs` or "
                "the model's annotations."
            )
