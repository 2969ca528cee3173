"""Simulated workers take turns where `vmap` over all of them would be slow, or would not fit.

Between two collectives workers are independent. So each such stretch of a traced step can become a loop over chunks of
workers, from its first matmul or convolution to its last. All else stays under `vmap`.
"""

import contextvars
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.custom_batching import custom_vmap
from jax.extend import core

from crossover_jax._jaxpr.convolutions import channels_last, is_convolution
from crossover_jax._jaxpr.guard import depends_on
from crossover_jax.costs.traced import Equation, axes_of, contains, inner_jaxprs, map_bodies

CPU_ACTIVATION_BYTES = 1 << 25  # glibc maps larger blocks anew at every step, and the caches do not hold them
ACTIVATION_SHARE = 0.25  # of an accelerator's memory; the rest is for the states, gradients and messages of all workers


class Device(NamedTuple):
    """The device that simulates the workers."""

    platform: str
    memory_bytes: int | None  # None: unknown


# A device that a step is only compiled for. None: JAX's default device.
PLANNED_DEVICE: contextvars.ContextVar[Device | None] = contextvars.ContextVar("planned_device", default=None)


def in_chunks(step: core.ClosedJaxpr, axes: tuple[str, ...]) -> core.ClosedJaxpr:
    """The same step of one worker, which makes loops of its costly stretches when `vmap` maps it over `axes`."""
    num_workers = lax.axis_size(axes)
    device = PLANNED_DEVICE.get() or _default_device()

    def rewritten(jaxpr: core.Jaxpr) -> core.Jaxpr:
        last_uses = _last_uses(jaxpr)
        equations = []
        for is_local, stretch in itertools.groupby(enumerate(jaxpr.eqns), key=lambda pair: _is_local(pair[1])):
            positions = [position for position, _ in stretch]
            costly = [position for position in positions if contains(jaxpr.eqns[position], _is_costly)]
            if not costly:
                equations += [jaxpr.eqns[position] for position in positions]
            elif not is_local:  # such as a `jit` around the whole step
                equations += [map_bodies(rewritten, jaxpr.eqns[position]) for position in positions]
            else:
                start, end = costly[0], costly[-1] + 1
                equations += jaxpr.eqns[positions[0] : start]
                equations += chunked(_part(jaxpr, start, end, last_uses))
                equations += jaxpr.eqns[end : positions[-1] + 1]
        return jaxpr.replace(eqns=equations)

    def chunked(part: core.Jaxpr) -> Sequence[Equation]:
        chunk_size = _chunk_size(part, device, num_workers)
        if chunk_size >= num_workers or not part.outvars:
            return part.eqns
        return [_loop_equation(channels_last(part) if device.platform == "cpu" else part, axes, chunk_size)]

    return core.ClosedJaxpr(rewritten(step.jaxpr), step.consts)


def _default_device() -> Device:
    device = jax.config.values["jax_default_device"]
    if device is None or isinstance(device, str):
        device = jax.local_devices(backend=device)[0]
    return Device(device.platform, (device.memory_stats() or {}).get("bytes_limit"))


def _is_local(equation: Equation) -> bool:
    """Whether it needs no other worker, and has no side effect."""
    return not equation.effects and not contains(equation, lambda inner: bool(axes_of(inner.params)))


def _is_costly(equation: Equation) -> bool:
    return is_convolution(equation) or equation.primitive is lax.dot_general_p


def _chunk_size(part: core.Jaxpr, device: Device, num_workers: int) -> int:
    """How many workers may compute this part at once."""
    activation_bytes = _activation_bytes(part)
    if device.platform == "cpu":
        if any(contains(equation, is_convolution) for equation in part.eqns):
            return 1  # `vmap` would make grouped convolutions, which take up to three times as long
        if activation_bytes <= 2 * sum(map(_num_bytes, part.outvars)):
            return num_workers  # a loop copies weights and gradients, which would cost more than it saves
        budget = CPU_ACTIVATION_BYTES
    elif device.memory_bytes is None:
        return num_workers
    else:
        budget = int(ACTIVATION_SHARE * device.memory_bytes)
    return max(1, budget // max(1, activation_bytes))


def _activation_bytes(jaxpr: core.Jaxpr) -> int:
    """The peak of the values that are neither arguments nor results, if the compiler fused nothing."""
    last_uses = _last_uses(jaxpr)
    freed = [0] * len(jaxpr.eqns)
    live = peak = 0
    for position, equation in enumerate(jaxpr.eqns):
        for variable in equation.outvars:
            last_use = last_uses.get(variable, position)
            if last_use < len(jaxpr.eqns):
                live += _num_bytes(variable)
                freed[last_use] += _num_bytes(variable)
        peak = max(peak, live + max(map(_activation_bytes, inner_jaxprs(equation.params)), default=0))
        live -= freed[position]
    return peak


def _num_bytes(variable: Any) -> int:
    is_array = isinstance(variable.aval, jax.core.ShapedArray)
    return variable.aval.size * variable.aval.dtype.itemsize if is_array else 0


def _last_uses(jaxpr: core.Jaxpr) -> dict[core.Var, int]:
    """The position of the last equation that reads each variable. Results are read after all equations."""
    readings = [*(equation.invars for equation in jaxpr.eqns), jaxpr.outvars]
    return {x: position for position, operands in enumerate(readings) for x in operands if isinstance(x, core.Var)}


def _part(jaxpr: core.Jaxpr, start: int, end: int, last_uses: dict[core.Var, int]) -> core.Jaxpr:
    """The equations from `start` up to `end`, as a program from what they read to what later ones read of them."""
    equations = jaxpr.eqns[start:end]
    written = dict.fromkeys(x for equation in equations for x in equation.outvars)
    read = dict.fromkeys(x for equation in equations for x in equation.invars if isinstance(x, core.Var))
    arguments = [x for x in read if x not in written]
    results = [x for x in written if last_uses.get(x, start) >= end]
    return core.Jaxpr([], arguments, results, equations, debug_info=jaxpr.debug_info.with_unknown_names())


def _loop_equation(part: core.Jaxpr, axes: tuple[str, ...], chunk_size: int) -> Equation:
    one_worker = jax.jit(core.jaxpr_as_fun(core.ClosedJaxpr(part, [])))  # with `jit`, it is traced once

    @jax.jit
    def workers_in_turn(*arguments: jax.Array) -> list[jax.Array]:
        return _call_in_chunks(one_worker, arguments, part, axes, chunk_size)

    (call,) = jax.make_jaxpr(workers_in_turn)(*(x.aval for x in part.invars)).eqns
    return call.replace(invars=part.invars, outvars=part.outvars)


def _call_in_chunks(
    function: Callable, arguments: Sequence[jax.Array], part: core.Jaxpr, axes: tuple[str, ...], chunk_size: int
) -> list[jax.Array]:
    """`function(*arguments)`, which computes `part`. The `vmap` over each of `axes` makes a loop of it."""
    if not axes:
        return function(*arguments)

    @custom_vmap
    def call(_: jax.Array, arguments: list[jax.Array]) -> list[jax.Array]:
        return function(*arguments)

    @call.def_vmap
    def loop(size: int, in_batched: list[Any], _: jax.Array, arguments: list[jax.Array]) -> tuple[list, list[bool]]:
        _, is_batched = in_batched
        # A value that all workers share must stay so: under `vmap`, a condition that may differ runs both branches.
        out_batched = depends_on(part, is_batched)
        # Chunks are equal, because a remainder would compile the part again.
        divisor = next(n for n in range(min(size, chunk_size), 0, -1) if size % n == 0)

        def all_workers(*arguments: jax.Array) -> list[jax.Array]:
            batched = {i: argument for i, argument in enumerate(arguments) if is_batched[i]}
            if not batched:
                return function(*arguments)

            def one_worker(slices: dict[int, jax.Array]) -> list[jax.Array]:
                return function(*(slices.get(i, argument) for i, argument in enumerate(arguments)))

            results = lax.map(one_worker, batched, batch_size=divisor if divisor > 1 else None)
            return [x if differs else x[0] for x, differs in zip(results, out_batched, strict=True)]

        return _call_in_chunks(all_workers, arguments, part, axes[:-1], chunk_size // divisor), out_batched

    # The index makes `vmap` apply the rule even to shared arguments. JAX cannot transpose a `custom_vmap`.
    return call(lax.axis_index(axes[-1]), list(arguments))
