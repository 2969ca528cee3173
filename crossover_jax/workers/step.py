"""Compiles the step of one worker into a step of all workers, and checks its arguments.

`per_worker` sorts the arguments into per-worker ones (`own`) and replicated ones (`shared`), each keyed by its position
or name (`place`). `mapping` wraps the step in `shard_map` or `vmap`, and inside that `run_passes` checks and rewrites
its jaxpr. The jitted result is called through `SynchronizedStep`.
"""

import math
import sys
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from crossover_jax._base.axes import Axis, StepContext, all_axes
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, as_spec, flatten, is_key, is_spec, wrap_static_leaves
from crossover_jax.backends.gpus import JitWithOverlap, compiler_options
from crossover_jax.workers import mapping
from crossover_jax.workers.arguments import BY_NAME, Arguments, Batches, Place, Role, Roles, parameter_names
from crossover_jax.workers.batches import check_same_batches, reshard_over_workers, shard_within_worker
from crossover_jax.workers.in_place_steps import InPlace
from crossover_jax.workers.initial_weights import Weight, check_equal_weights
from crossover_jax.workers.mapping import ChunkSize
from crossover_jax.workers.mesh import SharedDevices, Workers, axis_sizes, get_mesh, stacked_shardings
from crossover_jax.workers.passes import run_passes
from crossover_jax.workers.state import describe_leaf, split_among_workers
from crossover_jax.workers.synchronization import SynchronizedStep, require_signature, split_static_arguments


def per_worker(
    step: Callable[..., PyTree],
    workers: Workers,
    replicated: Arguments = (),
    *,
    split: Batches = (),
    static: Arguments = (),
    donate: bool | Arguments = True,
    out_specs: PyTree = None,
    axis: Axis = "worker",
    chunk_size: ChunkSize = "auto",
) -> jax.stages.Wrapped:
    """Compile the step of one worker, which sees values without a leading axis, into a step of all workers.

    Args:
      step: the step of one worker, which returns its new state. A step that updates objects in place needs `in_place`.
      workers: a mesh (each worker is a slice of it; axes other than `axis` stay automatic), the number of workers to
        simulate on one device, or several workers on each of several devices (`on_devices`).
      replicated: positions or names of arguments that are the same for all workers. All others, and all results, have a
        leading axis of workers. Random keys in replicated arguments are the exception: every worker gets its own.
        An array uint32[2] counts as an older key, as `PRNGKey` makes it: pass other pairs of integers as int32.
      split: positions or names of arguments that hold the batch of all workers, `[batch, ...]`: each gets its part,
        which the devices of a worker share if they can do so evenly. Of Explicit axes, they take those that the types
        of the state do not name. These become automatic in a step that does not say `out_sharding`. To choose the
        axes, place the batch with `P(("worker", "data"))`. A dict gives another dimension of examples:
        `split={"x": 1}` for `[micro-batches, batch, ...]`.
      static: positions or names of arguments that are compile-time constants, such as flags.
      donate: whether the first argument, the state, is donated (then use the returned one), or which arguments are.
      out_specs: needed if the state is sharded inside its worker: how the result is sharded, as PartitionSpecs over the
        inner axes (None: not sharded), or a prefix of the result, `(state_specs, None)`.
      axis: the name of the workers' axis, or both names for two levels, `("worker", "fast")`: on a mesh that has both,
        or simulated with `workers=(4, 8)`. All values still have one leading axis, over all 32 workers.
      chunk_size: how many of a device's workers compute their matmuls and convolutions at once; the others wait their
        turn. "auto": as many as leave room for their activations, and on CPUs one if the step has convolutions. None:
        all, by a plain `jax.vmap`.

    Returns:
      The jitted step of all workers, with the arguments of `step`. These are `[workers, ...]`, unless `replicated`,
      `split` or `static` names them. Every leaf of the result is `[workers, ...]`, so a scalar loss is `[workers]`.

    Equinox modules are taken whole. As in `filter_jit`, leaves that are not arrays are compile-time constants: make a
    number that changes an array, or each of its values compiles the step again.

    Collectives in `step` behave as under `jax.vmap` with a named axis, on a mesh too: a gradient taken through a `psum`
    or `pmean` is that of the worker's own value, summed over all workers that the value reaches.

    If the state is not the one that a step returned, the workers first agree on what must be equal: the count of
    `as_optax`, and φ of `diloco`.

    On GPUs, a step with an overlapped exchange gets the compiler options that it needs. JAX takes options only from the
    outermost `jit`: if that is your own, give it `compiler_options=crossover_jax.gpus.compiler_options(mesh)`.

    Raises `ValueError` for a mesh without `axis`. While tracing, raises it for a leaf without the leading axis of
    workers, for a step that returns nothing or loses what it changed in place, and for a collective that a worker may
    skip or choose based on its own values, which would hang on real links. Its first call raises it if processes pass
    different batches for `split`, or if the workers of AllReduce or `diloco` begin with different weights.

    >>> import jax.numpy as jnp
    >>> total = per_worker(lambda x: jax.lax.psum(x, "worker"), 4)
    >>> total(jnp.arange(4.0)).tolist()
    [6.0, 6.0, 6.0, 6.0]
    """
    sizes = axis_sizes(workers, axis)
    if chunk_size not in ("auto", None):
        at_least(1, chunk_size=chunk_size)
    axes = all_axes(axis)
    if set(axes) & set(getattr(getattr(step, "step", step), "axes_of_workers", ())):
        raise ValueError("`step` must be that of one worker, got one that `per_worker` made: call `per_worker` once.")
    roles_for = partial(Roles, replicated=replicated, split=split, static=static)
    declared = roles_for(parameter_names(step))
    # The result needs the sharding of the given state: otherwise no buffer is reused, and the next call compiles again.
    shardings = None if get_mesh(workers) is None else stacked_shardings(workers, out_specs, axis)
    is_sharded = any(any(as_spec(spec) or ()) for spec in jax.tree.leaves(out_specs, is_leaf=is_spec))

    weights: list[Weight] = []  # tracing fills in the parameters that must start equal, as with AllReduce
    batch_names: dict[Place, Place] = {}  # and the arguments that are split, by the way in which they are passed

    def all_workers(*args, **kwargs):
        """Run the step on all workers. This is the function that is jitted."""
        require_signature()
        given: dict[Place, Any] = {**dict(enumerate(args)), **kwargs}
        roles = declared
        if isinstance(step, InPlace):  # the names of the other arguments depend on which parameters `state` fills
            roles = roles_for(["state", *step.remaining_parameters(args[0] if args else kwargs.get("state"))])
        roles.check(keywords=[*kwargs, *parameter_names(getattr(step, "step", step), BY_NAME)])
        _check_static(given, roles, declared)
        batches = {place: roles.dimension(place) for place in given if roles.of(place) is Role.SPLIT}
        batch_names.update({place: roles.key(place) for place in batches})
        if isinstance(workers, Mesh):
            given |= {place: reshard_over_workers(given[place], workers, axes, at) for place, at in batches.items()}
        own, shared = _traced_arguments(given, roles, math.prod(sizes))

        def call(own, shared):
            values = {**given, **own, **shared}
            values |= {
                place: shard_within_worker(own[place], axes[0], batches[place]) for place in own if place in batches
            }
            return step(*(values[i] for i in range(len(args))), **{name: values[name] for name in kwargs})

        def note_weights(positions: list[int]) -> None:
            """Record which leaves of the per-worker arguments must start equal on all workers."""
            leaves = [
                Weight(place, roles.key(place), i) for place in own for i in range(len(jax.tree.leaves(own[place])))
            ]
            weights[:] = [leaves[position] for position in positions if roles.of(leaves[position].place) is Role.OWN]

        by_identity = {
            id(x): i for i, x in enumerate(jax.tree.leaves(split_static_arguments(declared, args, kwargs)[0]))
        }
        caller_indices = [by_identity.get(id(x)) for x in jax.tree.leaves((own, shared))]
        worker_step = partial(run_passes, call, StepContext(axes, is_sharded), note_weights, caller_indices)
        if isinstance(workers, Mesh):
            return mapping.map_over_mesh(worker_step, own, shared, axes, workers, batches)
        if isinstance(workers, SharedDevices):
            return mapping.map_on_shared_devices(worker_step, own, shared, axes[0], workers, chunk_size)
        return mapping.map_on_one_device(worker_step, own, shared, axes, sizes, chunk_size)

    jit = partial(jax.jit, all_workers, out_shardings=shardings, **declared.jit_options(donate))
    options = compiler_options(workers) if isinstance(workers, Mesh) else {}
    run = SynchronizedStep(
        JitWithOverlap(jit, options) if options else jit(), declared, dict(zip(axes, sizes, strict=True))
    )

    def check_first_call(given: dict[Place, Any]) -> None:
        check_equal_weights(given, weights)
        check_same_batches({name: given.get(place) for place, name in batch_names.items()}, get_mesh(workers))

    return _wrap_compiled_step(run, declared, axes, check_first_call, shares_devices=isinstance(workers, SharedDevices))


def _check_static(given: dict[Place, Any], roles: Roles, declared: Roles) -> None:
    """Raise `ValueError` if a static argument was declared by name but passed by position, or the reverse.

    This concerns `in_place` steps. Their `jax.jit` is built before the first call shows which name has which position.
    """
    for place in given:
        if roles.of(place) is Role.STATIC and declared.of(place) is not Role.STATIC:
            how = "by its name, got it by position" if isinstance(place, int) else "by its position, got it by name"
            raise ValueError(f"`static` argument {roles.key(place)!r} must be passed {how}.")


def _traced_arguments(given: dict[Place, Any], roles: Roles, num_workers: int) -> tuple[PyTree, PyTree]:
    """Sort a call's arguments into per-worker and replicated ones, and split its batches among the workers."""
    # JAX sorts the keys of a plain dict, which fails for a mix of integers and strings. Sorting them as strings here
    # makes the order independent of the order of the caller's keywords.
    own = OrderedDict()
    shared = OrderedDict()
    for place in sorted(given, key=str):
        role = roles.of(place)
        if role is Role.REPLICATED:
            shared[place] = given[place]
        elif role is Role.SPLIT:
            own[place] = split_among_workers(
                given[place], num_workers, roles.dimension(place), f"argument {roles.key(place)!r}"
            )
        elif role is Role.OWN:
            _check_leading_axis(given[place], num_workers, f"argument {roles.key(place)!r}")
            own[place] = given[place]
    return own, shared


def _wrap_compiled_step(
    run: Any, roles: Roles, axes: tuple[str, ...], check_first_call: Callable, *, shares_devices: bool = False
) -> jax.stages.Wrapped:
    """Wrap a jitted step so that it accepts Equinox modules, and checks the arguments of its first call.

    Plain `jax.jit` would reject the functions in an Equinox module, and turn its flags into arrays.
    """

    def seal_traced(place, arg):
        """Make the non-array values of Equinox modules static, unless the whole argument is."""
        return arg if roles.of(place) is Role.STATIC else wrap_static_leaves(arg)

    def accept_equinox_modules(method):
        def call(*args, **kwargs):
            if "equinox" not in sys.modules:
                return method(*args, **kwargs)
            args = [seal_traced(i, arg) for i, arg in enumerate(args)]
            kwargs = {name: seal_traced(name, arg) for name, arg in kwargs.items()}
            return method(*args, **kwargs)

        return call

    is_checked = False

    def check_once_and_run(*args, **kwargs):
        nonlocal is_checked
        if not is_checked:  # check first, because the call donates the weights
            run.trace(*args, **kwargs)
            check_first_call({**dict(enumerate(args)), **kwargs})
            is_checked = True
        return run(*args, **kwargs)

    wrapped: Any = accept_equinox_modules(
        mapping.without_callers_mesh(check_once_and_run) if shares_devices else check_once_and_run
    )
    wrapped.axes_of_workers = axes
    for name in ("trace", "lower", "eval_shape", "clear_cache", "_cache_size"):
        setattr(wrapped, name, accept_equinox_modules(getattr(run, name)))
    if shares_devices:
        wrapped.lower = mapping.without_callers_mesh(wrapped.lower)
    return wrapped


def _check_leading_axis(tree: PyTree, num_workers: int, what: str) -> None:
    """Raise `ValueError`, with advice, for a leaf whose leading axis is not that of the workers."""
    names, leaves, _ = flatten(tree)
    for name, leaf in zip(names, leaves, strict=True):
        shape = np.shape(leaf)
        # A raw key has shape (2,), which must not pass for the leading axis of two workers.
        is_old_key = not name and leaf.dtype == np.uint32 and is_key(leaf)
        if shape[:1] == (num_workers,) and not is_old_key:
            continue
        advice = "stack a state with `copies`, whole and only once, or name the argument in `replicated`."
        if not name and leaf.dtype == np.bool_:
            advice = "name a flag in `static`, and the step is compiled for each of its values."
        elif is_key(leaf):
            advice = "name the argument in `replicated`, and every worker gets a key of its own. "
            advice += "If the step returns it, it is state instead: pass it through `copies`."
        elif shape and shape[0] and shape[0] % num_workers == 0:
            split_shape = [num_workers, shape[0] // num_workers, *shape[1:]]
            advice = (
                f"name a batch of all workers in `split`, which makes {split_shape}; stack a state with `copies`, or "
            )
            advice += f"`resize` it if it is of {shape[0]} workers."
        elif shape:
            advice = f"stack a state with `copies`; a batch needs a multiple of {num_workers} examples, and its name "
            advice += "in `split`; name in `replicated` only what is the same for all workers."
        raise ValueError(
            f"{describe_leaf(name, what)} must have a leading axis of {num_workers} workers, got shape {shape}: "
            f"{advice}"
        )
