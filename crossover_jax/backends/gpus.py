"""Makes XLA:GPU run an overlapped exchange beside the gradient. CPU hosts share the token; others get nothing.

Left alone, XLA fuses the packing with the optimizer's update, expects a message to be as fast as inside a data centre,
allows one collective in flight, and queues all collectives on one stream (tests/backends/test_gpu_overlap.py).

An algorithm wraps its exchange in `beside_gradient`, which creates a *token*: a boolean that is always true but depends
on the gradient. `send_early` puts each collective on a separate stream, and makes its result depend on the token, so
that XLA waits for messages only after the gradient. `JitWithOverlap` adds the compiler options that this needs.
"""

import contextvars
import functools
import math
import os
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
from jax import lax
from jax.experimental.layout import Layout, with_layout_constraint
from jax.experimental.xla_metadata import set_xla_metadata
from jax.sharding import Mesh

from crossover_jax._base.axes import are_devices_shared, mesh_platform, set_temporarily
from crossover_jax._base.checks import warn_caller
from crossover_jax._base.leaves import PyTree, travels
from crossover_jax._base.marks import always_true
from crossover_jax._jaxpr.reading import Equation, Program, equations, named_axes
from crossover_jax._jaxpr.tracing import current_trace, is_tracing
from crossover_jax.backends import cpu_hosts
from crossover_jax.backends.cpu_forms import all_finite
from crossover_jax.backends.nccl import LAUNCH_ORDER, find_obstacles, set_environment_if_early
from crossover_jax.backends.nccl import set_environment as set_environment  # users call it as `gpus.set_environment`
from crossover_jax.backends.stacks import stack_by_shape

OPTIONS = {
    "xla_gpu_enable_latency_hiding_scheduler": True,
    # No attribute of one permute does this: XLA:GPU ignores `scheduler_hint` and `latency_metadata` there.
    "xla_gpu_experimental_collective_start_as_early_as_possible": True,
    # A loop can overlap with messages only if the limit has room for its own collectives too.
    "xla_gpu_experimental_parallel_collective_overlap_limit": 64,
}
if jax.__version_info__ >= (0, 11, 1):
    # -1 turns off a pass that makes collectives wait for the readers of large buffers, such as the optimizer's update.
    OPTIONS["xla_gpu_experimental_scheduler_memory_fencing_threshold_bytes"] = -1
LARGE_LEAF = 2**24  # elements
STREAM_ATTRIBUTE = "_xla_stream_annotation"
KEEP_LOOP_ATTRIBUTE = "skip-simplify-while-loops_trip-count-one"
STREAM = "1"  # stream 0 has the gathers of FSDP, which must not queue behind a slow link
SINGLE_COLLECTIVE_ADVICE = (
    "Use one `crossover` or `crossover_sgd` with `all_pairs=True`. In the trainer, take --algorithm=crossover_overlap "
    "with at most 128 workers. A stored run needs --allow_config_change=crossover_overlap.all_pairs, or "
    "crossover.all_pairs for that algorithm."
)
# The fake delay of `with_late_batch`, which must exceed the time to pack a message in both of XLA's cost models. The
# model for H100s reads the annotated latency, and the other counts kernels.
DELAY_NANOSECONDS = 10**10
DELAY_KERNELS = 32  # must be even, because each kernel negates the token


class _Overlap(NamedTuple):
    """The token that delays the wait for messages until the gradient is complete."""

    token: jax.Array
    trace: Any  # the JAX trace in which the token is valid


_OVERLAP: contextvars.ContextVar[_Overlap | None] = contextvars.ContextVar("overlap", default=None)


def compiler_options(mesh: Mesh) -> dict[str, Any]:
    """Return the XLA options that a step on `mesh` needs to overlap, except those that XLA_FLAGS sets."""
    if mesh.devices.flat[0].platform != "gpu":
        return {}
    options = {name: value for name, value in OPTIONS.items() if name not in os.environ.get("XLA_FLAGS", "")}
    return {name: value for name, value in options.items() if _is_known_option(name, value)}


@functools.cache
def _is_known_option(option: str, value: Any) -> bool:
    """Whether XLA accepts this compiler option. Warns if it does not.

    XLA renames its experimental options, and refuses to compile with an unknown one. All backends share them.
    """
    try:
        jax.jit(lambda: None).lower().compile({option: value})
    except jax.errors.JaxRuntimeError as error:
        if option not in str(error):
            raise
        warnings.warn(
            f"JAX {jax.__version__} refuses the compiler option {option}, so exchanges may overlap less: check with "
            "`crossover-jax preflight`, or install an older JAX.",
            stacklevel=3,
        )
        return False
    return True


class JitWithOverlap:
    """A jitted function that gets the compiler options for overlap only if its trace overlaps an exchange.

    Other programs keep XLA's defaults, because collectives that start early hold their buffers for longer.
    """

    def __init__(self, jit: Callable[..., Any], options: dict[str, Any]):
        self._plain = jit()
        self._with_options = jit(compiler_options=options)
        self._chosen: Any = None  # one of the two jitted functions, set by the first call
        self.eval_shape = self._plain.eval_shape

    def __call__(self, *args: Any, **kwargs: Any) -> PyTree:
        if is_tracing():  # JAX refuses options for an inner `jit`
            return self._plain(*args, **kwargs)
        if self._chosen is None:
            self._chosen = self._choose(*args, **kwargs)
        return self._chosen(*args, **kwargs)

    def trace(self, *args: Any, **kwargs: Any) -> jax.stages.Traced:
        return self._choose(*args, **kwargs).trace(*args, **kwargs)

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        return self.trace(*args, **kwargs).lower()

    def clear_cache(self) -> None:
        self._plain.clear_cache()
        self._with_options.clear_cache()

    def _cache_size(self) -> int:
        return (self._chosen or self._plain)._cache_size()

    def _choose(self, *args: Any, **kwargs: Any) -> Any:
        """Trace the function, and return its jitted form with or without the options for overlap."""
        step = self._plain.trace(*args, **kwargs).jaxpr
        return self._with_options if _sends_early(step) or _sums_on_own_stream(step) else self._plain


def needs_single_collective() -> bool:
    """Whether an overlapped exchange must be one collective, because each worker has several GPUs.

    The collectives among those GPUs wait until every earlier message has started.
    """
    mesh = jax.sharding.get_abstract_mesh()
    return _is_tracing_for_gpus() and any(size > 1 for name, size in mesh.shape.items() if name not in mesh.manual_axes)


def warn_of_queued_messages(step: Program) -> None:
    """Warn if a step overlaps several collectives with a gradient that would wait for all but the last of them."""
    if not needs_single_collective() or os.environ.get(LAUNCH_ORDER) == "0":
        return
    num_messages = sum(bool(named_axes(equation)) for equation in equations(step) if _is_sent_early(equation))
    if num_messages > 1:
        warn_caller(
            f"this step overlaps {num_messages} collectives, but between workers of several GPUs only one can hide: "
            f"the gradient waits for the others. {SINGLE_COLLECTIVE_ADVICE}"
        )


def with_late_batch(step: Program, arguments: list[jax.Array], num_own: int) -> list[jax.Array]:
    """Add a pretended delay to the batch of an overlapping step, so that XLA schedules its messages first.

    The scheduler starts collectives in the order in which it expects their operands, and it assumes that loops are
    fast. So the all-reduce after a scanned gradient would come before a message that must be packed.
    The first `num_own` arguments are per-worker. One of them counts as a batch if no result has its type.
    """
    if not _is_tracing_for_gpus() or not _sends_early(step):
        return arguments
    token = jnp.bool_(True)
    for _ in range(DELAY_KERNELS):
        token = ~lax.optimization_barrier(token)
    with set_xla_metadata(latency_metadata=str(DELAY_NANOSECONDS)):
        token = lax.optimization_barrier(token)
    returned = [result.aval for result in step.outvars]
    delayed = list(arguments)
    for i in range(num_own):
        if step.invars[i].aval not in returned:
            delayed[i] = wait_for(token, arguments[i])
    return delayed


def add_barrier(tree: PyTree, min_size: int = 0) -> PyTree:
    """Put the arrays of a tree that have at least `min_size` elements behind an optimization barrier, on GPUs.

    XLA fuses the readers of an array, so without it the packing would wait for the other readers.
    Both the exchange and the optimizer need a barrier, because XLA may insert a layout change before either.
    """
    if not _is_tracing_for_gpus():
        return tree
    leaves, treedef = jax.tree.flatten(tree)
    arrays = lax.optimization_barrier(
        {i: leaf for i, leaf in enumerate(leaves) if isinstance(leaf, jax.Array) and leaf.size >= min_size}
    )
    return treedef.unflatten(arrays.get(i, leaf) for i, leaf in enumerate(leaves))


def finish_together(updates: PyTree, state: PyTree, min_size: int = LARGE_LEAF) -> tuple[PyTree, PyTree]:
    """Make XLA write the optimizer's state with its updates. It might do so last, and keep the gradient until then.

    Small leaves are left out: behind a barrier XLA may shard them otherwise, and then starts the exchange late.
    """
    return add_barrier((updates, state), min_size=min_size)


def own_zero(like: jax.Array) -> jax.Array:
    """Return a scalar zero of an array's dtype, which on GPUs is no constant.

    XLA would replace a constant by the array of zeros from which a scan's gradient starts, and keep that in memory.
    """
    return add_barrier(jnp.zeros((), like.dtype))


def pin_layouts(tree: PyTree) -> PyTree:
    """Keep the matrices of a tree in row-major order, if workers have several GPUs.

    FSDP's collectives and sums along an axis want some of them transposed. XLA would spread that layout to the
    optimizer's state, and hold transposed copies of it beside the messages: 3.5 GiB per GPU at 8B.
    """

    def pin(leaf: Any) -> Any:
        is_matrix = isinstance(leaf, jax.Array) and travels(leaf) and leaf.ndim > 1
        return with_layout_constraint(leaf, Layout(tuple(range(leaf.ndim)))) if is_matrix else leaf

    can_pin = jax.__version_info__ >= (0, 12, 1)  # an older partitioner may gather an array to constrain it
    return jax.tree.map(pin, tree) if can_pin and needs_single_collective() else tree


def beside_gradient(exchange: Callable[..., PyTree], *trees: PyTree, updates: PyTree) -> PyTree:
    """Run `exchange(*trees)` so that its messages leave at once, and are awaited only after `updates`."""
    if are_devices_shared() or not (_is_tracing_for_gpus() or cpu_hosts.are_in_use()):
        return exchange(*trees)
    _warn_of_environment()
    # `apply_if_finite` makes the same check, so it is computed once.
    is_finite = all_finite(stack_by_shape([leaf for leaf in jax.tree.leaves(updates) if travels(leaf)]))
    with set_temporarily(_OVERLAP, _Overlap(always_true(is_finite), current_trace())):
        return exchange(*add_barrier(trees))


def gradient_token() -> jax.Array | None:
    """Return a value that is always true but depends on the gradient; None outside an overlapped exchange."""
    overlap = _OVERLAP.get()
    if overlap is None or overlap.trace != current_trace():  # the token would leak into an inner `jit`'s cache
        return None
    return overlap.token


def send_early(send: Callable[[jax.Array], jax.Array], message: jax.Array, token: jax.Array | None) -> jax.Array:
    """Call `send(message)`; with a `gradient_token`, overlapped with the gradient, on GPUs on its own stream."""
    if token is None:
        return send(message)
    if not _is_tracing_for_gpus():
        return cpu_hosts.hold_buffers(token, send(message), message)
    with set_xla_metadata(**{STREAM_ATTRIBUTE: STREAM}):
        received = send(message)
    return wait_for(token, received)


def psum_on_own_stream(x: jax.Array, axis: str) -> jax.Array:
    """Sum `x` over `axis`. On GPUs, the all-reduce runs on the stream of overlapped messages."""
    total = lax.psum(x, axis)
    if not _is_tracing_for_gpus():
        return total
    _warn_of_environment()
    # The result is annotated, because the same annotation as a context around `psum` aborts the compiler of JAX 0.12.1.
    return cast(jax.Array, set_xla_metadata(total, **{STREAM_ATTRIBUTE: STREAM}))


def wait_for(token: jax.Array | None, x: jax.Array) -> jax.Array:
    """Return `x` with a data dependency on `token`, if there is one."""
    return x if token is None else lax.select(token, x, jnp.zeros_like(x))


def after_exchange(tree: PyTree, mixed: jax.Array) -> PyTree:
    """Make the arrays of a tree depend on the result of an exchange, on GPUs.

    XLA keeps two collectives of the same devices apart. If one that needs the gradient could come first, it would start
    the overlapped exchange only after that one.
    """
    if not _is_tracing_for_gpus():
        return tree
    return jax.tree.map(functools.partial(wait_for, always_true(all_finite([mixed]))), tree)


def after_gradient(function: Callable[[], PyTree], grads: PyTree) -> PyTree:
    """Return `function()`, whose all-reduce the update needs, so that it cannot wait for the exchange's result.

    On GPUs it runs after `grads`, in a loop of one iteration. XLA neither keeps a loop apart from the overlapped
    exchange, nor combines its collectives with those that the exchange waits for.
    """
    if not _is_tracing_for_gpus():
        return function()

    def iterate(token: jax.Array, _: None) -> tuple[jax.Array, PyTree]:
        return token, jax.tree.map(functools.partial(wait_for, token), function())

    token = always_true(all_finite(jax.tree.leaves(grads)))
    with set_xla_metadata(**{KEEP_LOOP_ATTRIBUTE: "true"}):
        _, stacked = lax.scan(iterate, token, length=1)
    return jax.tree.map(lambda x: x[0], stacked)


def _warn_of_environment() -> None:
    """Give one warning of all that keeps NCCL from overlapping the messages of the step being traced."""
    mesh = jax.sharding.get_abstract_mesh()
    num_workers = math.prod(mesh.shape[axis] for axis in mesh.manual_axes)
    if num_workers == 1 or jax.default_backend() != "gpu":  # a step that is only compiled for GPUs calls no NCCL
        return
    set_environment_if_early()  # for a loop that calls neither `make_mesh` nor `copies`
    if obstacles := find_obstacles(num_workers if needs_single_collective() else 0):
        warn_caller(f"this step overlaps messages with compute, but {'; and '.join(obstacles)}.")


def _sends_early(program: Program) -> bool:
    """Whether the program has a collective that overlaps with the whole gradient computation."""
    return any(map(_is_sent_early, equations(program)))


def _sums_on_own_stream(program: Program) -> bool:
    """Whether the program calls `psum_on_own_stream` on GPUs."""
    return any(STREAM_ATTRIBUTE in dict(equation.params.get("xla_metadata_kvs", ())) for equation in equations(program))


def _is_sent_early(equation: Equation) -> bool:
    """Whether the equation is annotated to run on the stream of overlapped messages."""
    return STREAM_ATTRIBUTE in (equation.ctx.xla_metadata or {})


def _is_tracing_for_gpus() -> bool:
    """Whether the step being traced is for GPUs, none of which holds several workers."""
    return mesh_platform() == "gpu" and not are_devices_shared()
