"""MaxText's pre-training with Crossover-SGD: `python maxtext_crossover.py` takes MaxText's own arguments.

With `dcn_diloco_parallelism=N`, each of N slices is a worker. MaxText stacks the batches along that axis, as for
DiLoCo. It has no hook for the rest, so this replaces some of its functions.
"""

import functools
import importlib.util
import operator
import sys
from collections.abc import Callable
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import optax
from absl import app
from etils import epath
from flax import nnx, struct
from maxtext.common import checkpointing
from maxtext.common.train_state_nnx import TrainStateNNX, to_checkpoint_dict
from maxtext.layers.attention_op import AttentionOp
from maxtext.layers.moe import MoEBiasVar
from maxtext.optimizers import muon, optimizers
from maxtext.trainers.diloco import diloco
from maxtext.trainers.diloco.utils import spmd_diloco_checkpointing
from maxtext.trainers.pre_train import train
from maxtext.utils import max_utils, maxtext_utils, model_creation_utils, train_utils
from optax.contrib import _muon
from orbax.checkpoint import utils
from orbax.checkpoint import v1 as ocp

import crossover_jax as cj
from crossover_jax.algorithms.default import Options, default_algorithm
from crossover_jax.algorithms.step_length import lengthen_steps
from crossover_jax.migrations.calls import migrate_call, put_behind_clipping

AXIS = "diloco"
TOTALS = ("learning/total_weights", "evaluation/total_weights", "evaluation/total_loss")  # other metrics are means
# Stochastic rounding needs unrounded updates, but those of gossip are differences of weights in their own dtype.
REFUSED = """enable_streaming_diloco shard_optimizer_over_data optimizer_memory_host_offload lora.enable_lora
    parameter_memory_host_offload skip_step_on_spikes trainable_parameters_mask compiled_trainstep_file
    using_pipeline_parallelism moe_dropless_fallback load_full_state_path elastic_enabled
    param_update_stochastic_rounding
    enable_emergency_checkpoint enable_multi_tier_checkpointing"""  # the last two assume that slices are equal
initialize, get_optimizer, setup_train_loop = train.initialize, optimizers.get_optimizer, train_utils.setup_train_loop
load_state, cudnn_attention = checkpointing.load_state_if_possible, AttentionOp.cudnn_jax_flash_attention
clip_by_own_norm = maxtext_utils.apply_gradient_clipping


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


def check_config(config: Any) -> None:
    """Raise `ValueError` for a setting that cannot be combined with gossip."""
    for name in REFUSED.split():
        if value := operator.attrgetter(name)(config):
            raise ValueError(f"`{name}` must be off with gossip, got {value!r}: remove that setting.")
    if config.opt_type == "adam_pax" and not any(epath.Path(config.checkpoint_dir).glob("*/items")):
        raise ValueError(
            "`opt_type=adam_pax` takes too short steps with gossip: set `opt_type=adamw`, with the learning rate of "
            "data parallelism."
        )
    if config.enable_single_replica_ckpt_restoring and config.colocated_python_checkpointing:
        raise ValueError("`enable_single_replica_ckpt_restoring` would restore one worker's state for all: remove it.")
    if config.attention == "cudnn_flash_te":
        raise ValueError("`attention=cudnn_flash_te` is not partitioned inside a worker: take `cudnn_flash_jax`.")
    is_flash = config.attention == "flash" or (config.attention == "autoselected" and config.max_target_length >= 128)
    if is_flash and jax.default_backend() == "gpu" and not importlib.util.find_spec("jax_triton"):
        raise ValueError(
            f"`attention={config.attention}` needs the package jax-triton on GPUs: take `cudnn_flash_jax`."
        )
    if config.num_diloco_replicas < 2:
        raise ValueError("gossip needs two workers or more, got one: add `dcn_diloco_parallelism=N` for N slices.")
    if (size := min(config.per_device_batch_size, config.eval_per_device_batch_size)) < 1:
        raise ValueError(f"the batch sizes per device must be at least 1 with gossip, got {size}: raise them.")


def initialize_workers(argv: list[str]) -> tuple[Any, Any]:
    """Turn DiLoCo on after MaxText's own checks, which would refuse the kernels that DiLoCo's `vmap` cannot run."""
    config, recorder = initialize(argv)
    check_config(config)
    maxtext_utils.apply_gradient_clipping = (lambda grads, *_: grads) if is_corrected(config) else clip_by_own_norm
    return config.replace(enable_diloco=True), recorder


def is_corrected(config: Any) -> bool:
    """Whether the optimizer is corrected for gossip, and clips by itself.

    A stored run of `adam_pax` or of plain Muon stays as it is, since its learning rate was chosen for that.
    """
    if config.opt_type != "muon":
        return config.opt_type == "adamw"
    folders = utils.checkpoint_steps_paths(config.checkpoint_dir) if config.enable_checkpointing else []
    return not folders or any(name.endswith("/squares") for name in name_leaves(describe_workers(folders[0])))


def get_specs(tree: Any) -> Any:
    return jax.tree.map(lambda x: getattr(x, "sharding", x).spec, tree)


def correct_optimizer(config: Any, *args: Any) -> optax.GradientTransformation:
    """Build MaxText's AdamW or Muon from the parts of `crossover_adamw` and `crossover_muon`.

    MaxText has several Muons, and all call these functions. Clipping comes first, inside the gossip, whose all-reduce
    then carries its statistics.
    """

    def lengthened(module: Any) -> Any:
        scale = module.scale_by_shape
        return mock.patch.object(module, "scale_by_shape", lambda **keys: optax.chain(scale(**keys), lengthen_steps()))

    adamw = functools.partial(cj.gossip_adamw, num_workers=config.num_diloco_replicas, axis=AXIS)
    in_maxtext, in_optax = (mock.patch.object(module, "adamw", adamw) for module in (optax, _muon.alias))
    with in_maxtext, in_optax, lengthened(muon), lengthened(_muon):
        optimizer = get_optimizer(config, *args)
    clip = cj.clip_by_global_norm(config.gradient_clipping_threshold, axis=AXIS)
    if config.gradient_clipping_threshold <= 0:  # its state stays, so that a resumed run may turn it on or off
        clip = clip._replace(update=lambda grads, state, *_, **__: (grads, state))
    return optax.chain(clip, optimizer)


def get_gossip_optimizer(config: Any, schedule: optax.Schedule, model: nnx.Module, mesh: jax.sharding.Mesh) -> Any:
    """Do as `cj.with_crossover`, which would refuse every Muon, and the plain optimizers of stored runs."""
    optimizer = (correct_optimizer if is_corrected(config) else get_optimizer)(config, schedule, model, mesh)
    specs = get_specs(nnx.as_pure(nnx.state(model, nnx.Param)))
    return cj.as_optax(default_algorithm(optimizer, Options(axis=AXIS, specs=specs)))


def copy_state(state: Any, config: Any, mesh: jax.sharding.Mesh, state_mesh_shardings: Any, restored: Any) -> Any:
    """Copy a new state for all workers. Unlike MaxText's replicas, they get different keys for dropout."""
    if restored:
        return state
    params = nnx.filter_state(state.model, nnx.Param)
    workers = cj.copies(state, mesh, specs=get_specs(state_mesh_shardings), axis=AXIS)
    return diloco.DiLoCoTrainState(workers, params, (), state.optimizer.step.get_value())


def setup_workers(config: Any, *args: Any, **kwargs: Any) -> tuple:
    """Set up MaxText's loop, drop its outer weights, and split the batches of evaluation like those of training."""
    *others, batches, state = setup_train_loop(config, *args, **kwargs)
    split = functools.partial(diloco.reshape_first_axis_with_diloco, config.num_diloco_replicas)
    return *others, batches and train_utils._ReorderedDataIterator(split, batches), State(state.inner_state, state.step)


def attend_on_shards(op: AttentionOp, query: jax.Array, *inputs: Any) -> tuple[jax.Array, jax.Array]:
    """Call cuDNN's attention on each GPU's sequences and heads. Inside a worker, JAX cannot partition it by itself."""
    *inputs, mode = inputs
    batch, heads, *_ = op._logical_to_mesh_axes(op.flash_axis_names_kv)
    spec, attend = jax.P(batch, None, heads), functools.partial(cudnn_attention, op, model_mode=mode)
    specs = {"in_specs": (spec, spec, spec, jax.P(batch)), "out_specs": (spec, jax.P(batch, heads))}
    return jax.shard_map(attend, mesh=op.mesh, check_vma=False, **specs)(query, *inputs)


def finish_step(state: nnx.State, metrics: dict) -> tuple[nnx.State, dict]:
    """Average the biases that balance the load of experts, because gossip covers only what the optimizer trains."""
    biases, others = nnx.split_state(state, MoEBiasVar, ...)
    # On GPUs, an earlier all-reduce of biases or metrics would queue behind the message, and FSDP behind that.
    biases, metrics = cj.gpus.after_exchange((biases, metrics), metrics["scalar"]["learning/param_norm"])
    biases = jax.tree.map(lambda x: jax.lax.pmean(x.astype("float32"), AXIS).astype(x.dtype), biases)
    return nnx.merge_state(others, biases), metrics


def jit_steps(config: Any, graphdef: Any, mesh: jax.sharding.Mesh, state: State, shardings: Any, *steps: Any) -> tuple:
    """Compile MaxText's steps for all workers, with a model that holds the mesh of one."""
    inner_mesh, specs = cj.inner_mesh(mesh, AXIS), jax.tree.map(lambda x: jax.P(*x.spec[1:]), shardings.inner_state)
    if (
        config.attention == "cudnn_flash_jax"
    ):  # JAX then allows no second mesh of devices, but MaxText's layers read them
        inner_mesh, jax.sharding.AbstractMesh.devices = inner_mesh.abstract_mesh, mesh.devices
    flags = max_utils.parse_libtpu_flags_to_dict(config.compile_xla_flags)
    inner = jax.tree.map(lambda spec: jax.NamedSharding(inner_mesh, spec), specs)
    params = nnx.filter_state(inner.model, nnx.Param)
    _, model = model_creation_utils.create_nnx_abstract_model(config, inner_mesh)
    with mock.patch.object(jax, "set_mesh"):  # MaxText's own Muon would set this mesh, which JAX refuses
        _, tx = train_utils.create_training_optimizer(config, model, inner_mesh)

    def run(step: Callable, *args: Any, **options: Any) -> tuple[nnx.State, dict]:
        state, metrics = cj.per_worker(step, mesh, axis=AXIS, donate=False, **options)(*args)
        return state, jax.tree.map_with_path(lambda at, x: x.sum(0) if at[-1].key in TOTALS else x.mean(0), metrics)

    def train_worker(state: nnx.State, batch: dict, step: jax.Array) -> tuple[nnx.State, dict]:
        at_step = tx._replace(update=functools.partial(tx.update, step=step))
        # Only the graph is returned, since flax cannot return the shapes of Muon's masked state.
        graph = nnx.eval_shape(
            lambda model: nnx.graphdef(TrainStateNNX(model, nnx.Optimizer(model, at_step, wrt=nnx.Param))), model
        )
        state = jax.tree.map(lambda x: x, state)  # a copy, because MaxText changes the routers' biases in place
        return finish_step(*train.train_step(graph, config, inner, params, state, batch))

    def train_step(state: State, batch: dict, _: jax.Array) -> tuple[State, dict]:
        new, metrics = run(train_worker, state.inner_state, batch, state.step, replicated=[2], out_specs=(specs, None))
        return State(new, state.step + 1), metrics

    @functools.partial(jax.jit, compiler_options=flags)
    def eval_step(average: nnx.State, batch: dict) -> dict:
        step = functools.partial(train.eval_step, nnx.graphdef(TrainStateNNX(model, None)), config)
        return run(lambda *args: (None, step(*args)), average, batch, replicated=[0])[1]

    def evaluate(state: State, batch: dict, _: jax.Array) -> dict:
        return eval_step(state.average, batch)  # averages once for all batches

    evaluate.lower = lambda state, batch, _: eval_step.lower(state.replace().average, batch)
    evaluate._jit_info = eval_step._jit_info  # or MaxText would add the flags again, and compile twice
    options = cj.gpus.compiler_options(mesh) | flags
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


def name_leaves(tree: Any) -> dict[str, Any]:
    return {jax.tree_util.keystr(at, simple=True, separator="/"): leaf for at, leaf in jax.tree.leaves_with_path(tree)}


def fill(tree: Any, find: Callable[[str], Any]) -> Any:
    """Replace each leaf by what `find` returns for its name."""
    return jax.tree.structure(tree).unflatten(map(find, name_leaves(tree)))


def describe_workers(folder: Any) -> dict | None:
    """Return the shapes of the workers' states in a checkpoint."""
    return ocp.metadata(folder, checkpointable_name="items").metadata.get("inner_state")


def migrate(stored: dict, wanted: dict) -> dict:
    """Convert the named leaves of all workers, which an earlier release may have saved."""
    if "opt_state/algorithm/optimizer/0/num_averaged" in wanted:
        stored = put_behind_clipping(stored, "opt_state/algorithm/")
    return migrate_call(stored, wanted, lambda name: jnp.zeros_like(wanted[name], device=wanted[name].sharding))


def check_checkpoint(folder: Any, stored: dict, wanted: dict) -> None:
    """Raise `ValueError` for another run's workers, as MaxText restores what fits."""
    advice = f"take a new `run_name` and `load_parameters_path={folder}/items`, which keeps only the weights"
    if not stored:
        raise ValueError(f"this run's checkpoint was written without gossip: {advice}.")
    if stored["step"].shape != wanted["step"].shape:
        (before,), (now,) = stored["step"].shape, wanted["step"].shape
        raise ValueError(f"this run's checkpoint has {before} workers, got {now}: resume with {before}, or {advice}.")
    shapes = {name: jax.ShapeDtypeStruct(x.shape, x.dtype) for name, x in stored.items()}
    found = jax.eval_shape(functools.partial(migrate, wanted=wanted), shapes).keys()
    unused = {name for name in found - wanted.keys() if name.startswith("opt_state/")}
    if different := unused | (wanted.keys() - found):
        raise ValueError(
            f"this run's checkpoint has another optimizer or model, as {min(different)!r} shows: resume with the first "
            f"settings, including `opt_type`. If MaxText's DiLoCo wrote it, {advice}."
        )


def load_workers(load: Callable, stored: dict, step: int, targets: dict) -> dict:
    """Restore the optimizers by the names that the checkpoint has for their leaves, and convert them."""
    wanted, shapes = name_leaves(target := targets["items"]["inner_state"]), name_leaves(stored)
    shardings = {x.shape: x.sharding for x in wanted.values()}

    def place(name: str) -> jax.ShapeDtypeStruct:
        x = shapes[name]
        if name in wanted and wanted[name].shape == x.shape:
            return wanted[name]
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=shardings.get(x.shape, wanted["step"].sharding))

    as_stored = target | fill({"opt_state": stored["opt_state"]}, place)
    restored = load(step, targets | {"items": targets["items"] | {"inner_state": as_stored}})
    workers = restored["items"]["inner_state"]
    values = migrate(name_leaves(workers), wanted)

    def convert(name: str) -> jax.Array:
        return jax.device_put(values[name].astype(wanted[name].dtype), wanted[name].sharding)

    restored["items"]["inner_state"] = workers | fill({"opt_state": target["opt_state"]}, convert)
    return restored


def load_checked_state(manager: Any, *args: Any, **options: Any) -> tuple:
    if manager is not None and manager.latest is not None:
        stored = describe_workers(manager.latest.path)
        wanted = to_checkpoint(args[4], options["maxtext_config"])["inner_state"]
        check_checkpoint(manager.latest.path, name_leaves(stored), name_leaves(wanted))
        manager.load_checkpointables = functools.partial(load_workers, manager.load_checkpointables, stored)
    return load_state(manager, *args, **options)


def main(arguments: list[str]) -> None:
    cj.gpus.set_environment()  # MaxText communicates before it calls this adapter
    train.initialize, checkpointing.load_state_if_possible = initialize_workers, load_checked_state
    AttentionOp.cudnn_jax_flash_attention = attend_on_shards
    optimizers.get_optimizer, spmd_diloco_checkpointing.to_diloco_checkpoint_dict = get_gossip_optimizer, to_checkpoint
    train_utils.setup_train_loop, train_utils.jit_train_and_eval_step = setup_workers, jit_steps
    maxtext_utils.diloco_utils.setup_diloco_initial_state = copy_state
    app.run(train.main, [sys.argv[0], *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
