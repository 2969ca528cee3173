"""Turns a Flax NNX module and its loss into a `Task`.

`nnx_task` splits the module into a graph definition and plain dicts of variables. The task's loss merges them into a
module at each call, runs the user's loss, and returns the variables that it changed.
"""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.experimental import multihost_utils
from jax.sharding import AbstractMesh

from crossover_jax.trainer.task import Loss, Task, Variables
from crossover_jax.trainer.tasks.fingerprint import hash_function
from crossover_jax.trainer.tasks.model_mesh import find_model_mesh, without_mesh
from crossover_jax.trainer.tasks.sharding import AnnotatedTask, axis_roles
from crossover_jax.trainer.tasks.variables import by_name, hash_tree, to_shape_dtype

PyTree = Any
# Selects the mutable state, such as BatchNorm's statistics. Random streams are excluded, because each step reseeds
# them.
STATE = nnx.Not(nnx.Any(nnx.Param, nnx.RngState, nnx.Intermediate))
MODES = ("deterministic", "use_running_average")  # the attributes that `train()` and `eval()` set


@dataclasses.dataclass(frozen=True, kw_only=True)
class ModuleTask(AnnotatedTask):
    __name__ = "Task"  # what checkpoints call a task that was passed as an object

    trains_lora_base: bool = False  # the module has LoRA adapters, but without `wrt` its base is trained too
    layers_in_eval_mode: tuple[str, ...] = ()  # layers that the user built in evaluation mode


class _Parts(NamedTuple):
    """A module split into its graph, trained and frozen parameters, mutable state and random streams."""

    graphdef: nnx.GraphDef
    params: nnx.State
    frozen: nnx.State
    state: nnx.State
    streams: nnx.State

    def variables(self) -> Variables:
        """Convert the module's NNX states to `Variables` of plain dicts."""
        return Variables(*map(nnx.to_pure_dict, (self.params, self.state, self.frozen)))


def nnx_task(
    make_model: nnx.Module | Callable[..., nnx.Module],
    loss: Callable[..., Loss | jax.Array],
    *,
    wrt: Any = None,
    axes: Mapping[str, str | None] | None = None,
    **fields: Any,
) -> Task:
    """Make a task from a Flax NNX module. Call it under `jax.set_mesh` if the module's own code needs a mesh.

    Args:
      make_model: a module, whose weights are the initial ones and which is not changed; or a class or function that
        builds one from `rngs`. Variables other than parameters, such as BatchNorm's statistics, are the task's state.
      loss: `loss(model, batch)`, with the module in its `train()` or `eval()` mode; a layer that was built in the
        latter stays so. It may also require `rngs`, an `nnx.Rngs`, and `train`, a bool. `rngs` and the module's own
        streams differ on each worker and at each step. What it writes to variables in training is kept.
      wrt: a filter for what is trained, as in `nnx.Optimizer`. None: every `nnx.Param`; a module with LoRA adapters
        needs a filter. The other parameters are frozen: never sent or saved. They must be the same in every run, so a
        function is then given `nnx.Rngs(0)`.
      axes: for axis names in the module's collectives, its sharding annotations or `specs`, the trainer's: "worker",
        "fsdp", "tensor" or None. For sharding, "data" and "dp" are "fsdp" by default, and "model" and "tp" "tensor".
      **fields: the other fields of `Task`, such as `train_data` and `eval_data`.

    Raises:
      ValueError: if there is no module, or `wrt` selects nothing.
    """
    trained = nnx.Param if wrt is None else wrt
    if not isinstance(make_model, nnx.Module) and trained is not nnx.Param:
        make_model = _build_module(make_model, jax.random.key(0))
    if isinstance(make_model, nnx.Module):
        parts = _split(make_model, trained)
        mesh = find_model_mesh(parts)
        model_fields = _make_weight_fields(parts.variables())
    else:
        mesh = find_model_mesh(None)
        parts, model_fields = _trace_module(make_model, mesh)
    if wrt is not None and not parts.params:
        raise ValueError(f"`wrt` must select at least one variable of the module, got {wrt!r}, which selects none.")
    for name in model_fields:
        if fields.get(name) is not None:
            raise ValueError(
                f"`{name}` must be left out where it comes from the module, got one: load weights into the module with "
                "`nnx.update`, and freeze them with `wrt`."
            )
    if frozen := model_fields.get("frozen"):
        model_fields["frozen_digest"] = fields.get("frozen_digest") or hash_tree(frozen)
        model_fields["frozen"] = jax.tree.map(_widen_sub_byte_dtype, frozen)
    adapters, base = nnx.split_state(parts.params, nnx.LoRAParam, ...)
    annotated = parts._replace(params=nnx.get_partition_spec(parts.params), frozen=nnx.get_partition_spec(parts.frozen))
    axis_roles(axes)  # validate `axes` now, so that the traceback points to the caller's line
    modes = _get_attributes(nnx.merge(*parts)).items()
    return ModuleTask(
        loss=_make_functional_loss(loss, parts, trained, mesh),
        annotations=annotated.variables()._replace(state=None),
        shapes=jax.tree.map(to_shape_dtype, parts.variables()._replace(state=None)),
        axes=axes,
        trains_lora_base=wrt is None and bool(adapters) and bool(base),
        layers_in_eval_mode=tuple(dict.fromkeys(path for (path, name), value in modes if name in MODES and value)),
        **fields | model_fields,
    )


def _build_module(make_model: Callable[..., nnx.Module], key: jax.Array) -> nnx.Module:
    """Call a module's constructor with `nnx.Rngs(key)`, passed in whichever way its signature accepts."""
    rngs = nnx.Rngs(key)
    with nnx.use_eager_sharding(False):  # the trainer places the variables
        for args, kwargs in [((rngs,), {}), ((), {"rngs": rngs}), ((), {})]:
            if _accepts_arguments(make_model, *args, **kwargs):
                return make_model(*args, **kwargs)
    raise ValueError(
        f"`make_model` must be an `nnx.Module`, or build one from `rngs` alone, got {make_model!r}: write "
        "`lambda rngs: Model(..., rngs=rngs)`."
    )


def _accepts_arguments(function: Callable, *args: Any, **kwargs: Any) -> bool:
    if isinstance(function, functools.partial):
        return _accepts_arguments(function.func, *function.args, *args, **function.keywords | kwargs)
    if inspect.isclass(function):  # the metaclass of modules hides the signature
        return _accepts_arguments(function.__init__, "self", *args, **kwargs)
    try:
        inspect.signature(function, follow_wrapped=False).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def _list_required_arguments(function: Callable) -> list[str]:
    """Return the names of the arguments without a default."""
    return [
        name
        for name, parameter in inspect.signature(function).parameters.items()
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]


def _split(model: nnx.Module, trained: Any) -> _Parts:
    """Split a module into its graph, trained and frozen parameters, state and random streams."""
    if nnx.state(model, nnx.Intermediate):  # sown by an earlier call
        model = nnx.clone(model)
        nnx.pop(model, nnx.Intermediate)
    return _Parts(*nnx.split(model, trained, nnx.Param, STATE, nnx.RngState))


def _get_attributes(model: nnx.Module) -> dict[tuple[str, str], Any]:
    """Return the Python numbers and flags of all layers, by the layer's path and their name."""
    layers = ((".".join(["model", *map(str, path)]), layer) for path, layer in nnx.iter_modules(model))
    return {(path, name): x for path, layer in layers for name, x in vars(layer).items() if isinstance(x, int | float)}


def _set_attributes(model: nnx.Module, attributes: Mapping[tuple[str, str], Any]) -> None:
    """Set Python attributes on a module's layers, given as `{(layer path, attribute name): value}`."""
    layers = {".".join(["model", *map(str, path)]): layer for path, layer in nnx.iter_modules(model)}
    for (path, name), value in attributes.items():
        setattr(layers[path], name, value)


def _trace_module(make_model: Callable[..., nnx.Module], mesh: AbstractMesh) -> tuple[_Parts, dict[str, Any]]:
    """Trace a module's constructor, and return the module's shapes and the task's `init`."""
    make_parts = without_mesh(lambda key: _split(_build_module(make_model, key), nnx.Param), mesh)

    def init(key: jax.Array) -> Variables:
        return make_parts(key).variables()._replace(frozen=None)

    return jax.eval_shape(lambda: make_parts(jax.random.key(0))), {"init": init}


def _make_weight_fields(variables: Variables) -> dict[str, Any]:
    """Turn a built module's weights into the task's `init`, `pretrained` and `frozen`.

    `init` returns only zeros, because weights that it closed over would be compiled into the program as constants.
    """
    for name, leaf in by_name(variables).items():
        if isinstance(leaf, jax.ShapeDtypeStruct):
            raise ValueError(
                f"the module must have weights, got only a shape for {name}: load them, or pass the function that "
                "builds the module."
            )
    params, state, frozen = jax.tree.map(_gather_to_host, variables)
    initial = Variables(params, state)

    def init(key: jax.Array) -> Variables:
        del key
        return jax.tree.map(lambda leaf: jnp.zeros_like(to_shape_dtype(leaf)), initial)

    return {"init": init, "pretrained": initial} | ({"frozen": frozen} if frozen else {})


def _gather_to_host(leaf: Any) -> np.ndarray:
    if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
        return multihost_utils.process_allgather(leaf, tiled=True)
    return np.asarray(leaf)


def _widen_sub_byte_dtype(leaf: np.ndarray) -> np.ndarray:
    """Widen an array of fewer than 8 bits where JAX cannot use it.

    On CPUs, JAX 0.10 reports a wrong layout for 4-bit arrays, and its own compiled programs then refuse them.
    """
    is_affected = jax.__version_info__ < (0, 12) and jax.default_backend() == "cpu"
    if not is_affected or jax.dtypes.itemsize_bits(leaf.dtype) >= 8:
        return leaf
    return leaf.astype(np.int8 if jnp.issubdtype(leaf.dtype, jnp.integer) else np.float16)


def _make_functional_loss(loss: Callable, parts: _Parts, trained: Any, mesh: AbstractMesh) -> Callable:
    """Convert `loss(model, batch)` on an NNX module to a pure function of its variables."""
    graphdef = parts.graphdef
    frozen_dtypes = jax.tree.map(jnp.result_type, nnx.to_pure_dict(parts.frozen))
    streams = nnx.to_pure_dict(parts.streams)
    extra_arguments = _extra_arguments(loss)

    def call(
        variables: Variables, batch: PyTree, key: jax.Array, train: bool, attributes: Mapping, changes: dict
    ) -> Any:
        """Return the loss of a module with these `attributes`. Those that it changes are put into `changes`."""
        arguments: dict[str, Any] = {}
        if "train" in extra_arguments:
            arguments["train"] = train
        if "rngs" in extra_arguments:
            key, loss_key = jax.random.split(key)
            arguments["rngs"] = nnx.Rngs(loss_key)
        frozen = jax.tree.map(jnp.asarray, variables.frozen, frozen_dtypes) if frozen_dtypes else {}
        # Copy, because flax does not allow changing variables at another trace level than the one that created them.
        model = nnx.merge(graphdef, variables.params, frozen, variables.state, _reseed(streams, key), copy=True)
        # Layers that were built in evaluation mode must stay in it after `model.train()`.
        eval_modes = {attr: True for attr, value in _get_attributes(model).items() if attr[1] in MODES and value}
        _set_attributes(model, attributes)
        if train:
            model.train()
        else:
            model.eval()
        _set_attributes(model, eval_modes)
        old_attributes = _get_attributes(model)
        old_params = by_name(nnx.state(model, nnx.Any(trained, nnx.Param)))
        result = loss(model, batch, **arguments)
        changes.update({attr: x for attr, x in _get_attributes(model).items() if old_attributes.get(attr, x) != x})
        if not isinstance(result, Loss | jax.Array):
            return result  # `loss_terms` reports the wrong type

        def is_changed(path: tuple, node: Any) -> bool:
            leaves = by_name(nnx.from_flat_state({path: node}))
            return any(old_params.get(name, leaf) is not leaf for name, leaf in leaves.items())

        # In the order of `Variables`: changed trained parameters, all state, and changed frozen parameters.
        parts = nnx.state(model, nnx.All(trained, is_changed), nnx.All(STATE, nnx.Not(trained)), is_changed)
        new = Variables(*map(nnx.to_pure_dict, parts))
        terms = result if isinstance(result, Loss) else Loss(result)
        return terms._replace(state=new if new.params or new.frozen else new.state)

    def loss_of_variables(variables: Variables, batch: PyTree, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        def step(attributes: Mapping, changes: dict) -> Callable:
            return without_mesh(functools.partial(call, train=train, attributes=attributes, changes=changes), mesh)

        first_changes: dict = {}
        second_changes: dict = {}
        with nnx.use_eager_sharding(False):
            result = step({}, first_changes)(variables, batch, key)
            # The loss has changed Python attributes. A plain loop would pass them to the next step, but a compiled step
            # cannot. So trace a second step with these changes, and require that it behaves like the first.
            if train and first_changes:
                steps = step({}, {}), step(first_changes, second_changes)
                first, second = (hash_function(each, variables, batch, key) for each in steps)
                if first != second or not second_changes.items() <= first_changes.items():
                    name = ".".join(next(iter(second_changes or first_changes)))
                    raise ValueError(f"a step must not change a Python value, got {name}: make it an `nnx.Variable`")
        return result

    return loss_of_variables


def _extra_arguments(loss: Callable) -> list[str]:
    """Return the arguments that a loss requires after the model and the batch: `rngs`, `train` or both."""
    names = _list_required_arguments(loss)[2:]
    if set(names) - {"rngs", "train"} and not _accepts_arguments(loss, "model", "batch"):
        raise ValueError(
            f"after the model and the batch, `loss` may require only `rngs` and `train`, got {', '.join(names)}: "
            "rename them, or bind them with `functools.partial`."
        )
    return names


def _reseed(streams: PyTree, key: jax.Array) -> PyTree:
    """Give each random stream a new key derived from `key`, and a count of zero."""
    leaves, treedef = jax.tree.flatten(streams)

    def fresh(number: int, leaf: jax.ShapeDtypeStruct) -> jax.Array:
        if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            return jax.random.split(jax.random.fold_in(key, number), leaf.shape)
        return jnp.zeros(leaf.shape, leaf.dtype)

    return treedef.unflatten(fresh(number, leaf) for number, leaf in enumerate(leaves))
