"""MaxText's pre-training with Crossover-SGD: `python maxtext_crossover.py` takes MaxText's own arguments.

With `dcn_diloco_parallelism=N`, each of N slices is a worker. MaxText stacks the state and the batches along that axis,
as for DiLoCo. It has no hook for the rest, so this replaces five of its functions.
"""

import functools
import sys
import types
from collections.abc import Callable
from typing import Any

import jax
import optax
from absl import app
from flax import nnx, struct
from maxtext.common.train_state_nnx import TrainStateNNX, to_checkpoint_dict
from maxtext.optimizers import optimizers
from maxtext.trainers.diloco import diloco
from maxtext.trainers.diloco.utils import spmd_diloco_checkpointing
from maxtext.trainers.pre_train import train
from maxtext.utils import max_utils, model_creation_utils, sharding, train_utils

import crossover_jax as cj

AXIS = "diloco"
REFUSED = """
    enable_streaming_diloco shard_optimizer_over_data optimizer_memory_host_offload parameter_memory_host_offload
    skip_step_on_spikes trainable_parameters_mask compiled_trainstep_file using_pipeline_parallelism
""".split()
get_optimizer, setup_train_loop = optimizers.get_optimizer, train_utils.setup_train_loop


class State(struct.PyTreeNode):
    """The state of all workers, without DiLoCo's outer weights and momentum."""

    inner_state: nnx.State
    step: jax.Array  # replicated, so that workers need not agree on it

    @functools.cached_property
    def average(self) -> nnx.State:
        return nnx.State({"model": cj.mean_over_workers(self.inner_state.model)})

    @property
    def params(self) -> nnx.State:
        """One model's shapes, by which MaxText counts parameters."""
        return jax.eval_shape(cj.mean_over_workers, nnx.filter_state(self.inner_state.model, nnx.Param))


def get_gossip_optimizer(config: Any, schedule: optax.Schedule, model: nnx.Module, mesh: jax.sharding.Mesh) -> Any:
    specs = jax.tree.map(lambda x: x.sharding.spec, nnx.as_pure(nnx.state(model, nnx.Param)))
    options = {"axis": AXIS, "specs": specs}
    if config.opt_type != "adamw":
        return cj.with_crossover(get_optimizer(config, schedule, model, mesh), **options)
    adam = config.adam_b1, config.adam_b2, config.adam_eps, config.adam_eps_root, config.mu_dtype
    return cj.crossover_adamw(schedule, *adam, config.adam_weight_decay, optimizers.get_adamw_mask(config), **options)


def setup_workers(config: Any, *args: Any, **kwargs: Any) -> tuple:
    """Set up MaxText's loop, drop its outer state, and split the batches of evaluation as those of training."""
    *others, batches, state = setup_train_loop(config, *args, **kwargs)
    split = functools.partial(diloco.reshape_first_axis_with_diloco, config.num_diloco_replicas)
    batches = batches and train_utils._ReorderedDataIterator(split, batches)
    return *others, batches, State(state.inner_state, jax.tree.leaves(state.step)[0])


def jit_steps(config: Any, graphdef: Any, mesh: jax.sharding.Mesh, _: State, shardings: Any, *args: Any) -> tuple:
    """Compile MaxText's steps for all workers, with a model that holds the mesh of one."""
    specs = jax.tree.map(lambda x: jax.P(*x.spec[1:]), shardings.inner_state)
    inner = jax.tree.map(lambda spec: jax.NamedSharding(cj.inner_mesh(mesh, AXIS), spec), specs)
    _, model = model_creation_utils.create_nnx_abstract_model(config, cj.inner_mesh(mesh, AXIS))
    tx = train_utils.create_training_optimizer(config, model, mesh)[1]
    per_worker = functools.partial(cj.per_worker, workers=mesh, axis=AXIS, donate=False)

    def train_worker(state: nnx.State, batch: dict, step: jax.Array) -> tuple[nnx.State, dict]:
        at_step = tx._replace(update=functools.partial(tx.update, step=step))
        graphdef = nnx.graphdef(nnx.eval_shape(lambda m: TrainStateNNX(m, nnx.Optimizer(m, at_step, wrt=nnx.Param)), model))
        return train.train_step(graphdef, config, inner, nnx.filter_state(inner.model, nnx.Param), state, batch)

    def train_step(state: State, batch: dict, _: jax.Array) -> tuple[State, dict]:
        step = per_worker(train_worker, replicated=["step"], out_specs=(specs, None))
        inner_state, metrics = step(state.inner_state, batch, state.step)
        return State(inner_state, state.step + 1), combine(metrics)

    def eval_step(average: nnx.State, batch: dict) -> dict:
        step = functools.partial(train.eval_step, nnx.graphdef(TrainStateNNX(model, None)), config)
        return combine(per_worker(step, replicated=[0])(average, batch))

    options = cj.gpus.compiler_options(mesh) | max_utils.parse_libtpu_flags_to_dict(config.compile_xla_flags)
    placed = State(shardings.inner_state, shardings.step), None
    jitted = jax.jit(eval_step)
    evaluate = lambda state, batch, _: jitted(state.average, batch)
    evaluate.lower = lambda state, batch, _: jitted.lower(state.average, batch)
    return jax.jit(train_step, out_shardings=placed, donate_argnums=0, compiler_options=options), evaluate if args[2] else None


def combine(metrics: dict) -> dict:
    """Add the workers' totals of losses and tokens, and average their other metrics."""
    return jax.tree.map_with_path(lambda path, x: x.sum(0) if "/total_" in str(path[-1]) else x.mean(0), metrics)


def to_checkpoint(state: State | nnx.State, config: Any) -> dict:
    """Store the workers' states, and their average where MaxText's tools look for a model."""
    if isinstance(state, State):
        workers, average, step = state.inner_state, state.average, state.step
    else:  # the shapes of one worker's state, for restoring
        average, step = nnx.State({"model": state.model}), state.optimizer.step.get_value()
        specs = jax.tree.map(lambda x: x.sharding.spec, state)
        workers = cj.abstract_copies(state, step.sharding.mesh, specs=specs, axis=AXIS)
    return {**to_checkpoint_dict(average), "inner_state": to_checkpoint_dict(workers), "outer_opt_state": (), "step": step}


def main(arguments: list[str]) -> None:
    optimizers.get_optimizer, spmd_diloco_checkpointing.to_diloco_checkpoint_dict = get_gossip_optimizer, to_checkpoint
    train_utils.setup_train_loop, train_utils.jit_train_and_eval_step = setup_workers, jit_steps
    app.run(train.main, [sys.argv[0], *arguments, "enable_diloco=true"])


if __name__ == "__main__":
    main(sys.argv[1:])
