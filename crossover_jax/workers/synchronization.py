"""Synchronizes the workers' shared state before a step is called, unless a step has just returned that state.

Some state must be equal on all workers, such as the step count and DiLoCo's outer parameters. `per_worker` hoists the
collectives that ensure this out of the compiled step, and a `SyncPlan` says which leaves they concern.

Arrays are immutable, so an array that a step returned equal on all workers stays equal, and its `id` identifies it. Any
other array may have been loaded, reset, restored or edited. All processes run the same programs, and so decide alike.

`SynchronizedStep` has two paths. The *fast path* calls the jitted step directly, if step counters are the only shared
state and are known to be equal. Every other call goes through `_synchronize_and_call`.
"""

import contextlib
import contextvars
import functools
import operator
import weakref
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from crossover_jax._base.axes import set_temporarily
from crossover_jax._base.leafwise import wait_on_cpu
from crossover_jax._base.leaves import PyTree, travels, widened
from crossover_jax._base.marks import as_steps
from crossover_jax._jaxpr.shared_state import SharedLeaf, SyncPlan
from crossover_jax._jaxpr.tracing import is_tracing
from crossover_jax.backends.placement import jit_with_sharding_like
from crossover_jax.workers.arguments import Role, Roles
from crossover_jax.workers.consensus import are_values_on_host, workers_that_differ
from crossover_jax.workers.own_meshes import explain_mesh_errors


class Signature:
    """The synchronization plan for one tree structure of a step's arguments, and one value of the static ones."""

    def __init__(self) -> None:
        self.plan: SyncPlan | None = None
        self.has_single_plan = True  # whether all traces had the same plan
        self.has_run = False

    def register_plan(self, plan: SyncPlan) -> SyncPlan:
        """Record a trace's synchronization plan, and return the plan that this trace may rely on.

        A retrace for new shapes starts after the arguments were synchronized by the first plan. If it needs another
        plan, it gets an empty one, so that the synchronization stays inside its step.
        """
        if self.plan is None:
            self.plan = plan
        if plan == self.plan:
            return plan
        self.has_single_plan = False
        return SyncPlan(may_diverge=plan.may_diverge or bool(plan.shared))


SIGNATURE: contextvars.ContextVar[Signature] = contextvars.ContextVar("signature")  # of the step that is being traced

# The arrays that a step returned equal on all workers, by their `id` and the axes along which they are equal.
_KNOWN_EQUAL: weakref.WeakValueDictionary[tuple[int, tuple[str, ...]], jax.Array] = weakref.WeakValueDictionary()


class _NewSignature(Exception):
    """A call on the fast path has arguments for which the step has not been traced."""


def require_signature() -> None:
    """Abort a trace that began on the fast path, so that the caller can first synchronize the arguments.

    Call this when a trace begins, before any argument is donated.
    """
    if SIGNATURE.get(None) is None:
        raise _NewSignature


class _CounterPaths(NamedTuple):
    """The paths to a step counter of `as_optax` in a step's arguments and results: a child's index at each level."""

    argument: list[int]
    result: list[int]
    axes: tuple[str, ...]


def _path_to_leaf(leaf: int, treedef: Any) -> list[int]:
    """Return the child indices that lead from the root of a tree to the leaf with this flat index."""
    for i, child in enumerate(treedef.children()):
        if leaf < child.num_leaves:
            return [i, *_path_to_leaf(leaf, child)]
        leaf -= child.num_leaves
    return []


def _follow_path(path: list[int], tree: PyTree) -> Any:
    """Return the node of a tree at a path of child indices, or None if there is none."""
    for i in path:
        children: Any = tree
        if type(tree) not in (tuple, list):
            children = jax.tree.leaves(tree, is_leaf=functools.partial(operator.is_not, tree))
        tree = children[i] if i < len(children) else None
    return tree


def split_static_arguments(
    roles: Roles, args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> tuple[PyTree, tuple[Any, ...]]:
    """Split a call's arguments into the traced ones and the static ones.

    Returns `(args, kwargs)` without the static values, and the static values as (position or name, value) pairs.
    """
    given: dict[Any, Any] = {**dict(enumerate(args)), **dict(sorted(kwargs.items()))}
    static = {place: value for place, value in given.items() if roles.of(place) is Role.STATIC}
    positional = [None if i in static else x for i, x in enumerate(args)]
    return (positional, {name: x for name, x in kwargs.items() if name not in static}), tuple(static.items())


class SynchronizedStep:
    """Wraps a jitted step of all workers, and synchronizes their shared state before a call if it may differ."""

    def __init__(self, run: Any, roles: Roles, sizes: Mapping[str, int]) -> None:
        self._run = run
        self._roles = roles
        self._sizes = sizes
        self._signatures: dict[Any, Signature] = {}
        self._counts: list[_CounterPaths] | None = None  # set if only counters need synchronization
        self.clear_cache = run.clear_cache
        self._cache_size = run._cache_size

    def __call__(self, *args: Any, **kwargs: Any) -> PyTree:
        """Run the step, after synchronizing any shared state that no step has returned."""
        traced = split_static_arguments(self._roles, args, kwargs)[0] if kwargs else (args, kwargs)
        if self._counts is not None and self._can_skip_sync(traced, self._counts):
            with contextlib.suppress(_NewSignature):
                result = self._run(*args, **kwargs)
                for count in self._counts:
                    leaf = _follow_path(count.result, result)
                    _KNOWN_EQUAL[id(leaf), count.axes] = leaf
                return result
        return self._trace_and_call(*split_static_arguments(self._roles, args, kwargs), args, kwargs)

    @staticmethod
    def _can_skip_sync(traced: PyTree, counts: list[_CounterPaths]) -> bool:
        """Return whether the step counters are known to be equal, so that the jitted step can be called directly.

        Only the counters are looked up. Flattening all arguments would add half to the host's time for the call.
        """
        # The debug modes rerun a step after its arguments were donated.
        if is_tracing() or jax.debug_nans.value or jax.debug_infs.value:
            return False
        return all((id(_follow_path(count.argument, traced)), count.axes) in _KNOWN_EQUAL for count in counts)

    def _trace_and_call(
        self, traced: PyTree, static: tuple[Any, ...], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> PyTree:
        """Trace the step if necessary to learn which state is shared, synchronize that state, and run the step."""
        signature = self._lookup_signature(traced, static)

        def run(*positional: Any, **named: Any) -> PyTree:
            positional = tuple(dict(static).get(i, x) for i, x in enumerate(positional))
            return self._run(*positional, **{**kwargs, **named})

        with set_temporarily(SIGNATURE, signature), explain_mesh_errors():
            if signature.plan is None:
                self._run.trace(*args, **kwargs)
            result = _synchronize_and_call(run, traced, signature, self._sizes)
        plan = signature.plan
        # Enable the fast path if the step has a single plan, in which only counters are shared.
        if len(self._signatures) == 1 and signature.has_single_plan and plan and not plan.shared:
            self._counts = _find_counter_paths(plan.counts, traced, result)
        return result

    def trace(self, *args: Any, **kwargs: Any) -> Any:
        """Trace the step, as the method of `jax.jit` does."""
        return self._make_stage(self._run.trace, args, kwargs)

    def lower(self, *args: Any, **kwargs: Any) -> Any:
        """Lower the step, as the method of `jax.jit` does."""
        return self._make_stage(self._run.lower, args, kwargs)

    def eval_shape(self, *args: Any, **kwargs: Any) -> PyTree:
        with set_temporarily(SIGNATURE, self._lookup_signature(*split_static_arguments(self._roles, args, kwargs))):
            return self._run.eval_shape(*args, **kwargs)

    def _make_stage(self, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Trace or lower the step, and wrap the result so that its calls synchronize shared state too."""
        signature = self._lookup_signature(*split_static_arguments(self._roles, args, kwargs))
        with set_temporarily(SIGNATURE, signature), explain_mesh_errors():
            stage = method(*args, **kwargs)
        return stage if signature.plan == SyncPlan() else _Stage(stage, signature, self._sizes)

    def _lookup_signature(self, traced: PyTree, static: tuple[Any, ...]) -> Signature:
        """Return the cached synchronization record for this structure of arguments, or a new one."""
        self._counts = None  # disable the fast path, because a new trace may need another plan
        try:
            return self._signatures.setdefault((jax.tree.structure(traced), static), Signature())
        except (TypeError, ValueError):  # JAX will say which argument cannot be hashed or compared
            return Signature()


def _find_counter_paths(
    counts: tuple[SharedLeaf, ...], arguments: PyTree, results: PyTree
) -> list[_CounterPaths] | None:
    """Locate the step counters in a step's arguments and results. Returns None unless the step returns them all."""
    paths = []
    for argument, result, axes in counts:
        if result is None:
            return None
        in_arguments = _path_to_leaf(argument, jax.tree.structure(arguments))
        paths.append(_CounterPaths(in_arguments, _path_to_leaf(result, jax.tree.structure(results)), axes))
    return paths


class _Stage:
    """Wraps a traced, lowered or compiled step, so that its calls synchronize shared state first."""

    def __init__(self, stage: Any, signature: Signature, sizes: Mapping[str, int]) -> None:
        self._stage = stage
        self._signature = signature
        self._sizes = sizes

    @property
    def __class__(self) -> Any:  # pyrefly: ignore[bad-override]
        return type(self._stage)  # for `isinstance`

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stage, name)

    def lower(self, **options: Any) -> "_Stage":
        return _Stage(self._stage.lower(**options), self._signature, self._sizes)

    def compile(self, *args: Any, **options: Any) -> "_Stage":
        return _Stage(self._stage.compile(*args, **options), self._signature, self._sizes)

    def __call__(self, *args: Any, **kwargs: Any) -> PyTree:
        return _synchronize_and_call(self._stage, (args, kwargs), self._signature, self._sizes)


def _synchronize_and_call(
    run: Callable[..., PyTree], arguments: PyTree, signature: Signature, sizes: Mapping[str, int]
) -> PyTree:
    """Make the shared state equal on all workers, run the step, and record which results are known to be equal."""
    plan = signature.plan
    if plan is None or not (plan.counts or plan.shared):
        return run(*arguments[0], **arguments[1])
    given, treedef = jax.tree.flatten(arguments)
    leaves = list(given)
    counts = _select_unverified(plan.counts, leaves)
    may_be_first = bool(counts) or not signature.has_run
    if are_values_on_host() and not is_tracing():  # elsewhere a comparison would make the host wait for its devices
        counts = _select_differing(counts, leaves)
    _equalize(counts, leaves, sizes, _equalize_count)
    if not is_tracing():  # under the caller's `jit`, the comparison would be compiled into every step
        _equalize(_select_differing(_select_unverified(plan.shared, leaves), leaves), leaves, sizes, _equalize_leaf)
    if any(new is not old for new, old in zip(leaves, given, strict=True)):
        arguments = treedef.unflatten(leaves)
    del given, leaves  # drop the references to replaced arrays before the step runs
    result = run(*arguments[0], **arguments[1])
    if signature.has_single_plan and not is_tracing():
        # At step 0, `diloco` takes φ from the parameters, which may differ. So the next call compares it too.
        _record_equal_results(plan._replace(shared=()) if may_be_first else plan, jax.tree.leaves(result))
        signature.has_run = True
    return result


def _select_unverified(shared: tuple[SharedLeaf, ...], leaves: list[Any]) -> list[SharedLeaf]:
    """Return the shared leaves that no step has returned, and that may therefore differ between workers."""
    return [x for x in shared if (id(leaves[x.argument]), x.axes) not in _KNOWN_EQUAL]


def _record_equal_results(plan: SyncPlan, results: list[jax.Array]) -> None:
    """Record a step's shared results as equal on all workers, so that the next call need not compare them."""
    for shared in (*plan.counts, *plan.shared):
        if shared.result is not None:
            _KNOWN_EQUAL[id(results[shared.result]), shared.axes] = results[shared.result]


def _select_differing(shared: list[SharedLeaf], leaves: list[Any]) -> list[SharedLeaf]:
    """Return the shared leaves whose values differ between workers."""
    first_differing = workers_that_differ([leaves[x.argument] for x in shared])
    return [x for x, worker in zip(shared, first_differing, strict=True) if worker]


def _equalize(shared: list[SharedLeaf], leaves: list[Any], sizes: Mapping[str, int], rule: Callable) -> None:
    """Replace the shared entries of `leaves`, in place, by values that are equal on all workers."""
    for x in shared:
        dimensions = tuple(i for i, name in enumerate(sizes) if name in x.axes)
        equalize = jit_with_sharding_like(leaves[x.argument], rule, static=(1, 2))
        leaves[x.argument] = wait_on_cpu(equalize(leaves[x.argument], tuple(sizes.values()), dimensions))


def _equalize_count(count: jax.Array, sizes: tuple[int, ...], dimensions: tuple[int, ...]) -> jax.Array:
    """Give all workers the highest number of steps. Each keeps its own mark of skipped updates."""
    steps = _equalize_leaf(as_steps(count), sizes, dimensions)
    return jnp.where(count < 0, ~steps, steps)


def _equalize_leaf(leaf: jax.Array, sizes: tuple[int, ...], dimensions: tuple[int, ...]) -> jax.Array:
    """Give all workers the mean of a floating-point leaf, or the maximum of a counter.

    This does to stacked values what `marks.equalize` does inside a step. Equal values keep their bits.
    """
    x = leaf.reshape(*sizes, *leaf.shape[1:])
    largest = x.max(dimensions, keepdims=True)
    if not travels(x):
        return jnp.maximum(x, largest).reshape(leaf.shape)
    mean = x.astype(widened(x.dtype)).mean(dimensions, keepdims=True, where=jnp.isfinite(x)).astype(x.dtype)
    return jnp.where((x == largest).all(dimensions, keepdims=True), x, mean).reshape(leaf.shape)
