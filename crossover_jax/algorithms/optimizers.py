"""Helpers around optax optimizers: skipping non-finite updates, inspecting states, and refusing unsuitable ones."""

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.axes import set_temporarily
from crossover_jax._base.leaves import PyTree, contains_node, drop_static_leaves, flatten, is_masked, travels, widened
from crossover_jax._jaxpr.accumulation import skips_updates
from crossover_jax._jaxpr.guard import depends_on_arguments
from crossover_jax._jaxpr.reading import open_jaxpr
from crossover_jax._jaxpr.tracing import current_trace
from crossover_jax.backends.cpu_forms import all_finite
from crossover_jax.backends.gpus import own_zero
from crossover_jax.backends.stacks import stack_by_shape

SKIP_PERIOD = 16  # `as_optax` shows the NaN once a worker has skipped a whole such period of steps
# While `watch_updates` is active: its trace, and whether each update in that trace was finite.
_WATCH: contextvars.ContextVar[tuple[Any, list[jax.Array]] | None] = contextvars.ContextVar("watch", default=None)


class CountedState(NamedTuple("Fields", [("algorithm", PyTree), ("count", jax.Array)])):
    """The state of `as_optax`: the algorithm's own, and the number of steps as an int32 scalar.

    While a worker has skipped all updates of the current period, its `count` is negative: −1 − steps.
    """

    __slots__ = ()

    def _replace(self, **fields: Any) -> "CountedState":
        """Replace fields, but refuse `optax.tree.set` if it stops here and leaves the optimizer as it was."""
        new = super()._replace(**fields)
        if len(fields) == len(self) and new.algorithm is self.algorithm and new.count is not self.count:
            raise ValueError(
                "`count` must not be set by `optax.tree.set`, which then sets nothing in the optimizer below it: "
                "to go on from a state of `optax.adamw`, call `load_adamw_state(state, stored)`."
            )
        return new


class TrackFiniteState(NamedTuple):
    """The state of `track_finite`.

    >>> state = track_finite().init({"w": jnp.zeros(3)})
    >>> state.last_finite.item(), state.total_notfinite.item()
    (True, 0)
    """

    last_finite: jax.Array  # shape=(), dtype=bool: whether the last update was applied
    total_notfinite: jax.Array  # shape=(), dtype=int32: the number of skipped updates


def is_track_finite_state(node: Any) -> bool:
    return isinstance(node, TrackFiniteState)


def track_finite() -> optax.GradientTransformation:
    """Create a transformation that counts the non-finite updates an algorithm skips. Chain it into the optimizer.

    Every algorithm skips an update that is not finite, and only `as_optax` shows the NaN if that lasts. The
    fields are named as in `optax.apply_if_finite`: `last_finite` tells whether the last update was applied, and
    `total_notfinite` counts the skipped ones. Each worker has its own.

    Updates pass through unchanged, and the place in the chain does not matter: the algorithm fills in the state, by
    `apply_if_finite`. Outside of an algorithm nothing is skipped, and the state stays as it began. In the outer
    optimizer of `outer` it tracks the outer steps.

    Returns:
      An optax transformation whose state, a `TrackFiniteState`, has these two scalars; outside a step, `[workers]`.

    >>> import crossover_jax as cj
    >>> algorithm = cj.mix_after(optax.chain(optax.sgd(1.0), cj.track_finite()), cj.average())
    >>> update = cj.per_worker(lambda grads, x: algorithm.update(grads, algorithm.init(x), x, 0), 3)
    >>> _, state = update(jnp.array([1.0, jnp.nan, 1.0]), jnp.zeros(3))
    >>> optax.tree.get(state, "last_finite").tolist(), optax.tree.get(state, "total_notfinite").tolist()
    ([True, False, True], [0, 1, 0])
    """

    def init(params: PyTree) -> TrackFiniteState:
        del params
        return TrackFiniteState(last_finite=jnp.ones((), jnp.bool_), total_notfinite=jnp.zeros((), jnp.int32))

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
        del params
        return updates, state

    return optax.GradientTransformation(init, update)


def match_class_names(*names: str) -> Callable[[Any], bool]:
    """Return a predicate that matches nodes by class name, because old versions of optax lack some classes."""
    return lambda node: type(node).__name__ in names


is_line_search = match_class_names("ScaleByZoomLinesearchState", "ScaleByBacktrackingLinesearchState")


def invalidate_cached_loss(state: PyTree) -> PyTree:
    """Set the loss that line searches cache to infinity, so that `optax.value_and_grad_from_state` recomputes it.

    Done after each step, because an exchange moves the parameters away from the point whose loss they store.
    """
    return jax.tree.map(
        lambda x: x._replace(value=jnp.maximum(x.value, jnp.inf)) if is_line_search(x) else x,
        state,
        is_leaf=is_line_search,
    )


def match_shapes(params: PyTree) -> Callable[[PyTree], bool]:
    """Return a predicate for subtrees that have the shapes of `params`, apart from masked or absent leaves."""

    def is_absent(x: Any) -> bool:  # one such node may replace a whole subtree of parameters
        return x is None or is_masked(x)

    def has_same_shape(x: Any, parameter: Any) -> bool | None:
        return None if is_absent(x) else jax.tree_util.all_leaves([parameter]) and jnp.shape(x) == jnp.shape(parameter)

    def has_parameter_shapes(x: PyTree) -> bool:
        try:
            matches = jax.tree.leaves(jax.tree.map(has_same_shape, x, params, is_leaf=is_absent))
        except (TypeError, ValueError):
            return False
        return bool(matches) and all(matches)

    return has_parameter_shapes


def apply_if_finite(
    params: PyTree, updates: PyTree, new: PyTree, old: PyTree, *, onto: PyTree = None, sent: PyTree = ()
) -> tuple[PyTree, PyTree]:
    """Apply an optimizer's updates and take its new state, or skip the step if it is not finite.

    Returns `(onto + updates, new)`, or `(onto, old)` if `updates` or `sent` are not finite or overflow.

    This keeps one worker's NaN from spreading to its peers. `new` and `old` are the optimizer's state after and before
    its update. `onto` defaults to `params`, and `sent` is any part of `new` that peers also receive. Counters and the
    scale of `reduce_on_plateau` always come from `new`, so that schedules advance equally on all workers. The state of
    `track_finite`, wherever it is in `new`, records whether the update was applied.
    Raises `ValueError` if an update has not the shape of its parameter.

    >>> x, momentum = apply_if_finite(jnp.ones(2), jnp.array([0.5, jnp.nan]), new=jnp.ones(2), old=jnp.zeros(2))
    >>> x.tolist(), momentum.tolist()
    ([1.0, 1.0], [0.0, 0.0])
    """
    onto = params if onto is None else onto
    # Do not check `onto`: the check would wait for the exchange, which could then not overlap with the gradient.
    ok = is_finite_update(params, updates, sent)
    return select_state(ok, optax.apply_updates(onto, updates), onto), select_state(ok, new, old)


def apply_or_undo(params: PyTree, updates: PyTree, new: PyTree, old: PyTree) -> tuple[PyTree, PyTree]:
    """Do as `apply_if_finite`, but let a skipped step advance no counter of the optimizer.

    This is for workers that all skip the same steps. If a loop with loss scaling gives one of them its old state back,
    that state then still equals the others'.
    """
    ok = is_finite_update(params, updates, ())

    def select(x: Any, y: Any) -> Any:
        return select_state(ok, x, y) if is_track_finite_state(x) else jnp.where(ok, x, y)

    state = jax.tree.map(select, new, old, is_leaf=is_track_finite_state)
    return select_state(ok, optax.apply_updates(params, updates), params), state


@contextlib.contextmanager
def watch_updates() -> Iterator[list[jax.Array]]:
    """Collect for each update that an algorithm applies or skips whether it is finite, except in nested traces."""
    are_finite: list[jax.Array] = []
    with set_temporarily(_WATCH, (current_trace(), are_finite)):
        yield are_finite


def count_step(count: jax.Array, step: jax.Array, are_finite: list[jax.Array]) -> tuple[jax.Array, jax.Array]:
    """Return the `count` of `CountedState` after `step`, and whether a whole period of updates has been skipped.

    The count's sign is the only memory of skips, so that stored states need no further leaf.
    """
    is_skipped, ends_period = ~jnp.array(are_finite, bool).all(), (step + 1) % SKIP_PERIOD == 0
    has_lasted = is_skipped & (count < 0)
    return jnp.where(has_lasted | (is_skipped & ends_period), ~(step + 1), step + 1), has_lasted & ends_period


def is_finite_update(params: PyTree, updates: PyTree, sent: PyTree) -> jax.Array:
    """Return whether an update may be applied, and tell `watch_updates`."""
    checked = [_values_to_check(x, u) for x, u in zip(jax.tree.leaves(params), jax.tree.leaves(updates), strict=True)]
    checked = [x for x in (*checked, *jax.tree.leaves(sent)) if travels(x)]
    # One decision for all leaves: no optimizer expects only some layers to be updated.
    ok = all_finite(stack_by_shape(checked))
    if (watch := _WATCH.get()) and watch[0] == current_trace():
        watch[1].append(ok)
    return ok


def _values_to_check(x: Any, update: Any) -> Any:
    """Return what must be finite: the update, or the updated parameter in narrow dtypes, where adding may overflow."""
    _check_shape(x, update)
    if not travels(x) or jnp.finfo(x.dtype).bits >= 32:
        return update
    return jnp.where(jnp.isfinite(x), x + update.astype(x.dtype), 0)


def _check_shape(x: Any, other: Any) -> None:
    """Raise `ValueError` unless a parameter and its update or state have the same shape."""
    if jnp.shape(x) != jnp.shape(other):
        raise ValueError(
            f"updates and state must have the shape of their parameter, {jnp.shape(x)}, got {jnp.shape(other)}: make "
            "the optimizer's state for one worker, then copy it: `copies(tx.init(one_worker(params, 0)), workers)`."
        )


def select_state(ok: jax.Array, new: PyTree, old: PyTree) -> PyTree:
    """Return `new` if `ok` and otherwise `old`. Counters and schedules always advance."""
    is_schedule = match_class_names("ReduceLROnPlateauState")  # its scale and its counters belong together
    is_accumulator = match_class_names("MultiStepsState")

    def select_node(x: Any, y: Any) -> Any:
        if is_track_finite_state(x):
            total = jnp.where(ok, y.total_notfinite, optax.safe_increment(y.total_notfinite))
            return TrackFiniteState(last_finite=ok, total_notfinite=total)
        if is_accumulator(x):
            x = type(x)(*(select_state(ok, *fields) for fields in zip(x, y, strict=True)))
            ends_accumulation = x.mini_step == 0  # clear the accumulated gradients even if their update was skipped
            return x._replace(acc_grads=jax.tree.map(lambda g: jnp.where(ends_accumulation, 0, g), x.acc_grads))
        is_counter = is_schedule(x) or not (travels(x) or getattr(x, "dtype", None) == jnp.bool_)
        return x if is_counter else jnp.where(ok, x, y)

    return jax.tree.map(
        select_node, new, old, is_leaf=lambda x: is_schedule(x) or is_accumulator(x) or is_track_finite_state(x)
    )


def difference(new: jax.Array, old: jax.Array) -> jax.Array:
    """Return `new − old` in float32 or wider, and 0 for equal infinities, as in a mask of −inf among parameters."""
    _check_shape(new, old)
    wide = widened(new.dtype)
    with jax.numpy_dtype_promotion("standard"):  # a reference may be narrower
        is_equal = new == old
    change = new.astype(wide) - old.astype(wide)
    return jnp.where(is_equal, own_zero(change), change)


def as_optimizer(optimizer: Any, argument: str = "optimizer") -> optax.GradientTransformationExtraArgs:
    """Validate an optax optimizer, and make its `update` accept extra keyword arguments.

    Raises `ValueError` for anything but an optimizer. Its `init` raises it if the optimizer contains `as_optax`.
    """
    if not hasattr(optimizer, "init") or hasattr(optimizer, "model"):  # only an `Algorithm` has `model`
        raise ValueError(f"`{argument}` must be one of optax, as `optax.adam(1e-3)`, got {type(optimizer).__name__}.")
    # `MultiSteps` accepts extra arguments, but its type does not declare that.
    if isinstance(getattr(optimizer.update, "__self__", None), optax.MultiSteps):
        optimizer = optax.GradientTransformationExtraArgs(optimizer.init, optimizer.update)
    optimizer = optax.with_extra_args_support(optimizer)

    def init(params: PyTree) -> PyTree:
        state = optimizer.init(params)
        if contains_node(state, lambda node: isinstance(node, CountedState)):
            raise ValueError(
                f"`{argument}` must not exchange itself, got one of `as_optax`, and all would travel twice: pass the "
                "optimizer that its algorithm is made of."
            )
        return state

    return optimizer._replace(init=init)


def make_checked_init(optimizer: optax.GradientTransformation) -> Callable[[PyTree], PyTree]:
    """Return an `init` that refuses an optimizer with its own copy of the parameters, which would drift apart."""

    def init(params: PyTree) -> PyTree:
        state = optimizer.init(params)
        if copies := find_parameter_copies(optimizer, params):
            raise ValueError(
                f"`optimizer` must not move parameters of its own, which would not travel, but {copies[0]!r} of its "
                "state begins as the parameters: use `mix_with_momentum`, by which it travels too. For SAM set "
                "`opaque_mode=True`, and keep a moving average outside of the optimizer."
            )
        return state

    return init


def updates_in_some_calls(update: Callable[[PyTree], tuple[PyTree, PyTree]], state: PyTree) -> bool:
    """Whether `update(state) -> (params, state)` moves the parameters only in some calls, as `MultiSteps` does."""
    leaves, treedef = jax.tree.flatten(state)
    indices = [
        i for i, x in enumerate(leaves) if getattr(x, "shape", None) == () and jnp.issubdtype(x.dtype, jnp.integer)
    ]

    def update_with_counters(*counters: jax.Array) -> list[jax.Array]:
        by_index = dict(zip(indices, counters, strict=True))
        params, new = update(treedef.unflatten(by_index.get(i, x) for i, x in enumerate(leaves)))
        new = treedef.flatten_up_to(new)
        return [new[i] for i in indices] + jax.tree.leaves(drop_static_leaves(params))

    return bool(indices) and skips_updates(jax.make_jaxpr(update_with_counters)(*(leaves[i] for i in indices)))


def find_parameter_copies(optimizer: Any, params: PyTree) -> list[str]:
    """Return the names of the leaves of an optimizer's or algorithm's state that start as parameters and then move."""
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(jnp.shape(x), jnp.result_type(x)), params)
    init_program, state = jax.make_jaxpr(optimizer.init, return_shape=True)(like)
    copy_indices = [i for i, depends in enumerate(depends_on_arguments(open_jaxpr(init_program))) if depends]
    if not copy_indices:
        return []
    # These optimizers compute x₀ + f(own gradients) from their initial copy x₀, which undoes every exchange.
    undoes_exchanges = contains_node(state, match_class_names("COCOBState", "MadgradState"))
    try:
        update_program = jax.make_jaxpr(lambda state, g, x: optimizer.update(g, state, x, value=0.0)[1])(
            state, like, like
        )
    except Exception:  # `update` needs more arguments or a bound axis: assume that all copies change
        changing_indices = copy_indices
    else:
        # Find the leaves of the new state that depend on the gradients or the parameters.
        changed = depends_on_arguments(open_jaxpr(update_program), first=len(init_program.out_avals))
        # The other copies only store the initial parameters, which is harmless.
        changing_indices = [i for i in copy_indices if undoes_exchanges or changed[i]]
    names, leaves, _ = flatten(state)
    # A true copy has a parameter's shape. Scalars may be norms, so they count only if all parameters are scalars.
    shapes = {x.shape for x in jax.tree.leaves(like)}
    shapes = shapes - {()} or shapes
    return [names[i] for i in changing_indices if travels(leaves[i]) and leaves[i].shape in shapes]
