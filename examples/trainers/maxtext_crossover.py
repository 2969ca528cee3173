"""MaxText's pre-training with Crossover-SGD: `python maxtext_crossover.py` takes MaxText's own arguments.

With `dcn_diloco_parallelism=N`, each of N slices is a worker. MaxText stacks the batches along that axis, as for
DiLoCo. It has no hook for the rest, so this replaces five of its functions.
"""

import functools
import operator
import sys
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
from maxtext.utils import max_utils, maxtext_utils, model_creation_utils, train_utils

import crossover_jax as cj

AXIS = "diloco"
TOTALS = ("learning/total_weights", "evaluation/total_weights", "evaluation/total_loss")  # other metrics are means
REFUSED = """enable_streaming_diloco shard_optimizer_over_data optimizer_memory_host_offload lora.enable_lora
    parameter_memory_host_offload skip_step_on_spikes trainable_parameters_mask compiled_trainstep_file
    using_pipeline_parallelism moe_dropless_fallback load_full_state_path elastic_enabled"""
get_optimizer, setup_train_loop = optimizers.get_optimizer, train_utils.setup_train_loop


class State(struct.PyTreeNode):
    """The state of all workers, without DiLoCo's outer weights and momentum."""

    inner_state: nnx.State
    step: jax.Array  # replicated, so that no message waits for the workers to agree on it

    @functools.cached_property
    def average(self) -> nnx.State:
        return nnx.State({"model": cj.mean_over_workers(self.inner_state.model)})

    @property
    def params(self) -> nnx.State:  # MaxText only counts them
        return jax.eval_shape(cj.mean_over_workers, nnx.filter_state(self.inner_state.model, nnx.Param))


def get_specs(tree: Any) -> Any:
    return jax.tree.map(lambda x: getattr(x, "sharding", x).spec, tree)


def get_gossip_optimizer(config: Any, schedule: optax.Schedule, model: nnx.Module, mesh: jax.sharding.Mesh) -> Any:
    specs = get_specs(nnx.as_pure(nnx.state(model, nnx.Param)))
    options = {"axis": AXIS, "specs": specs, "pretrained": bool(config.load_parameters_path)}
    if config.opt_type != "adamw":
        return cj.with_crossover(get_optimizer(config, schedule, model, mesh), **options)
    adam = config.adam_b1, config.adam_b2, config.adam_eps, config.adam_eps_root, config.mu_dtype
    return cj.crossover_adamw(schedule, *adam, config.adam_weight_decay, optimizers.get_adamw_mask(config), **options)


def copy_state(state: Any, config: Any, mesh: jax.sharding.Mesh, state_mesh_shardings: Any, restored: Any) -> Any:
    """Copy a new state for all workers. Unlike MaxText's replicas, they get different keys for dropout."""
    if restored:
        return state
    params = nnx.filter_state(state.model, nnx.Param)
    if config.load_parameters_path:  # the optimizer was initialized before MaxText loaded the weights
        nnx.replace_by_pure_dict(state.optimizer.opt_state.algorithm.reference, nnx.to_pure_dict(params))
    workers = cj.copies(state, mesh, specs=get_specs(state_mesh_shardings), axis=AXIS)
    return diloco.DiLoCoTrainState(workers, params, (), state.optimizer.step.get_value())


def setup_workers(config: Any, *args: Any, **kwargs: Any) -> tuple:
    """Set up MaxText's loop, drop its outer weights, and split the batches of evaluation like those of training."""
    for name in REFUSED.split():
        if value := operator.attrgetter(name)(config):
            raise ValueError(f"`{name}` must be off with gossip, got {value!r}: remove that setting.")
    if config.attention.startswith("cudnn"):  # it needs an abstract mesh, and MaxText reads the mesh's devices
        raise ValueError(f"`attention` must not be cuDNN's with gossip, got {config.attention!r}: take `flash`.")
    if config.num_diloco_replicas < 2:
        raise ValueError("gossip needs two workers or more, got one: add `dcn_diloco_parallelism=N` for N slices.")
    if (size := min(config.per_device_batch_size, config.eval_per_device_batch_size)) < 1:
        raise ValueError(f"the batch sizes per device must be at least 1 with gossip, got {size}: raise them.")
    *others, batches, state = setup_train_loop(config, *args, **kwargs)
    split = functools.partial(diloco.reshape_first_axis_with_diloco, config.num_diloco_replicas)
    return *others, batches and train_utils._ReorderedDataIterator(split, batches), State(state.inner_state, state.step)


def jit_steps(config: Any, graphdef: Any, mesh: jax.sharding.Mesh, state: State, shardings: Any, *steps: Any) -> tuple:
    """Compile MaxText's steps for all workers, with a model that holds the mesh of one."""
    inner_mesh, specs = cj.inner_mesh(mesh, AXIS), jax.tree.map(lambda x: jax.P(*x.spec[1:]), shardings.inner_state)
    inner = jax.tree.map(lambda spec: jax.NamedSharding(inner_mesh, spec), specs)
    params = nnx.filter_state(inner.model, nnx.Param)
    _, model = model_creation_utils.create_nnx_abstract_model(config, inner_mesh)
    _, tx = train_utils.create_training_optimizer(config, model, inner_mesh)

    def run(step: Callable, *args: Any, **options: Any) -> tuple[nnx.State, dict]:
        state, metrics = cj.per_worker(step, mesh, axis=AXIS, donate=False, **options)(*args)
        return state, jax.tree.map_with_path(lambda at, x: x.sum(0) if at[-1].key in TOTALS else x.mean(0), metrics)

    def train_worker(state: nnx.State, batch: dict, step: jax.Array) -> tuple[nnx.State, dict]:
        at_step = tx._replace(update=functools.partial(tx.update, step=step))
        shapes = nnx.eval_shape(lambda model: TrainStateNNX(model, nnx.Optimizer(model, at_step, wrt=nnx.Param)), model)
        return train.train_step(nnx.graphdef(shapes), config, inner, params, state, batch)

    def train_step(state: State, batch: dict, _: jax.Array) -> tuple[State, dict]:
        new, metrics = run(train_worker, state.inner_state, batch, state.step, replicated=[2], out_specs=(specs, None))
        return State(new, state.step + 1), metrics

    @jax.jit
    def eval_step(average: nnx.State, batch: dict) -> dict:
        step = functools.partial(train.eval_step, nnx.graphdef(TrainStateNNX(model, None)), config)
        return run(lambda *args: (None, step(*args)), average, batch, replicated=[0])[1]

    def evaluate(state: State, batch: dict, _: jax.Array) -> dict:
        return eval_step(state.average, batch)  # averages once for all batches

    evaluate.lower = lambda state, batch, _: eval_step.lower(state.replace().average, batch)
    options = cj.gpus.compiler_options(mesh) | max_utils.parse_libtpu_flags_to_dict(config.compile_xla_flags)
    placed = State(shardings.inner_state, shardings.step), None
    jitted = jax.jit(train_step, out_shardings=placed, donate_argnums=0, compiler_options=options)
    return jitted, evaluate if config.eval_interval > 0 else None


def to_checkpoint(state: State | nnx.State, config: Any) -> dict:
    """Store the workers' states, and their average where MaxText's tools look for a model."""
    if isinstance(state, State):
        workers, average, step = state.inner_state, state.replace().average, state.step  # a copy keeps no cache
    else:  # the shapes of one worker's state, for restoring
        average, step = nnx.State({"model": state.model}), state.optimizer.step.get_value()
        workers = cj.abstract_copies(state, step.sharding.mesh, specs=get_specs(state), axis=AXIS)
    as_diloco = {"inner_state": to_checkpoint_dict(workers), "outer_opt_state": (), "step": step}
    return to_checkpoint_dict(average) | as_diloco


def main(arguments: list[str]) -> None:
    optimizers.get_optimizer, spmd_diloco_checkpointing.to_diloco_checkpoint_dict = get_gossip_optimizer, to_checkpoint
    train_utils.setup_train_loop, train_utils.jit_train_and_eval_step = setup_workers, jit_steps
    maxtext_utils.diloco_utils.setup_diloco_initial_state = copy_state
    app.run(train.main, [sys.argv[0], *arguments, "enable_diloco=true"])


if __name__ == "__main__":
    main(sys.argv[1:])
