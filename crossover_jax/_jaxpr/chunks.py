"""Runs simulated workers in chunks where `vmap` over all of them would be slow, or would not fit in memory.

Between two collectives workers are independent. So each such stretch of a traced step can become a loop over chunks of
workers, from its first matmul or convolution to its last. That range of equations is called a *part* here. All other
equations stay under `vmap`.
"""

import contextvars
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.custom_batching import custom_vmap

from crossover_jax._jaxpr.convolutions import channels_last, is_convolution
from crossover_jax._jaxpr.evaluation import as_function
from crossover_jax._jaxpr.guard import depends_on
from crossover_jax._jaxpr.reading import Equation, Program, bodies, contains, equations, find_last_uses, named_axes
from crossover_jax._jaxpr.rewriting import call_equation, map_bodies, subprogram, with_equations

CPU_ACTIVATION_BYTES = 1 << 25  # glibc maps larger blocks anew at every step, and the caches do not hold them
ACTIVATION_SHARE = 0.25  # of an accelerator's memory; the rest is for the states, gradients and messages of all workers


class Device(NamedTuple):
    """The device that simulates the workers."""

    platform: str
    memory_bytes: int | None  # None: unknown


# The target device, when a step is compiled without being run. None: JAX's default device.
PLANNED_DEVICE: contextvars.ContextVar[Device | None] = contextvars.ContextVar("planned_device", default=None)


def chunk_workers(step: Program, axes: tuple[str, ...], chunk_size: int | None = None) -> Program:
    """Rewrite a step so that, under `vmap` over `axes`, its matmuls and convolutions loop over chunks of workers.

    At most `chunk_size` workers compute at once. None: as many as suit the device.
    """
    num_workers = lax.axis_size(axes)
    device = PLANNED_DEVICE.get() or _default_device()

    def rewrite_program(program: Program) -> Program:
        program = with_equations(program, _reorder_for_chunking(program.eqns))
        last_uses = find_last_uses(program)
        old, new = program.eqns, []
        for is_local, stretch in itertools.groupby(enumerate(old), key=lambda pair: _is_local(pair[1])):
            positions = [position for position, _ in stretch]
            costly = [position for position in positions if contains(old[position], _is_matmul_or_convolution)]
            if not costly:
                new += [old[position] for position in positions]
            elif not is_local:  # such as a `jit` around the whole step
                new += [map_bodies(rewrite_program, old[position]) for position in positions]
            else:
                start, end = costly[0], costly[-1] + 1
                results = [x for equation in old[start:end] for x in equation.outvars if last_uses.get(x, 0) >= end]
                new += old[positions[0] : start]
                new += loop_over_chunks(subprogram(program, old[start:end], results))
                new += old[end : positions[-1] + 1]
        return with_equations(program, new)

    def loop_over_chunks(part: Program) -> Sequence[Equation]:
        size = chunk_size or _choose_chunk_size(part, device, num_workers)
        if size >= num_workers or not part.outvars:
            return part.eqns
        loop = _loop_equation(channels_last(part) if device.platform == "cpu" else part, axes, size)
        return part.eqns if loop is None else [loop]

    return rewrite_program(step)


def _default_device() -> Device:
    """Return the platform and memory size of JAX's default device."""
    device = jax.config.values["jax_default_device"]
    if device is None or isinstance(device, str):
        device = jax.local_devices(backend=device)[0]
    return Device(device.platform, (device.memory_stats() or {}).get("bytes_limit"))


def _is_local(equation: Equation) -> bool:
    """Return whether an equation needs no other worker, and has no side effect but to print."""
    return not _is_callback(equation) and _may_only_print(equation) and not contains(equation, _uses_named_axis)


def _uses_named_axis(equation: Equation) -> bool:
    return bool(named_axes(equation))


def _may_only_print(equation: Equation) -> bool:
    """Return whether an equation has no side effects other than debug output."""
    return all(type(effect).__name__.endswith("DebugEffect") for effect in equation.effects)


def _is_callback(equation: Equation) -> bool:
    """Return whether an equation is a host callback without results."""
    is_call_of_host = all(type(effect).__name__.endswith(("DebugEffect", "IOEffect")) for effect in equation.effects)
    return bool(equation.effects) and is_call_of_host and not equation.outvars


def _reorder_for_chunking(old: Sequence[Equation]) -> list[Equation]:
    """Move `axis_index` to the start, and host callbacks to the end, of each run of equations without collectives.

    Inside a loss, they would split the forward and the backward pass into two loops. The activations of all workers
    would then stay in memory between the loops.
    """

    def rank(equation: Equation) -> int:
        return -1 if equation.primitive.name == "axis_index" else int(_is_callback(equation))

    stretches = itertools.groupby(old, key=lambda equation: bool(rank(equation)) or _is_local(equation))
    return [equation for _, stretch in stretches for equation in sorted(stretch, key=rank)]


def _is_matmul_or_convolution(equation: Equation) -> bool:
    return is_convolution(equation) or equation.primitive is lax.dot_general_p


def _choose_chunk_size(part: Program, device: Device, num_workers: int) -> int:
    """Choose how many simulated workers compute this part of the step at once."""
    if device.platform == "cpu" and any(map(is_convolution, equations(part))):
        return 1  # `vmap` would make grouped convolutions, which take up to three times as long
    variables = (variable for equation in equations(part) for variable in equation.outvars)
    if any(jax.export.is_symbolic_dim(_num_bytes(variable)) for variable in variables):
        return num_workers  # nothing is known of an exported step's sizes
    activation_bytes = _activation_bytes(part)
    if device.platform == "cpu":
        if activation_bytes <= 2 * sum(map(_num_bytes, part.outvars)):
            return num_workers  # a loop copies weights and gradients, which would cost more than it saves
        budget = CPU_ACTIVATION_BYTES
    elif device.memory_bytes is None:
        return num_workers
    else:
        budget = int(ACTIVATION_SHARE * device.memory_bytes)
    return max(1, budget // max(1, activation_bytes))


def _activation_bytes(program: Program) -> int:
    """Estimate the peak memory of a jaxpr's intermediate values, if the compiler fused nothing."""
    last_uses = find_last_uses(program)
    freed = [0] * len(program.eqns)
    live = peak = 0
    for position, equation in enumerate(program.eqns):
        for variable in equation.outvars:
            last_use = last_uses.get(variable, position)
            if last_use < len(program.eqns):
                live += _num_bytes(variable)
                freed[last_use] += _num_bytes(variable)
        peak = max(peak, live + max(map(_activation_bytes, bodies(equation)), default=0))
        live -= freed[position]
    return peak


def _num_bytes(variable: Any) -> int:
    """Return the size of a jaxpr variable in bytes, or 0 if it is no array."""
    is_array = isinstance(variable.aval, jax.core.ShapedArray)
    return variable.aval.size * variable.aval.dtype.itemsize if is_array else 0


def _loop_equation(part: Program, axes: tuple[str, ...], chunk_size: int) -> Equation | None:
    """Wrap part of a step in one equation that loops over chunks of workers under `vmap`, or return None."""
    one_worker = jax.jit(as_function(part))  # with `jit`, it is traced once

    def workers_in_turn(*arguments: jax.Array) -> list[jax.Array]:
        return _call_in_chunks(one_worker, arguments, part, axes, chunk_size)

    return call_equation(workers_in_turn, part.invars, part.outvars)


def _call_in_chunks(
    function: Callable, arguments: Sequence[jax.Array], part: Program, axes: tuple[str, ...], chunk_size: int
) -> list[jax.Array]:
    """Call `function` so that the `vmap` over each of `axes` becomes a loop over chunks of workers.

    `part` is the function's jaxpr.
    """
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

    # `vmap` skips a custom rule if no argument is batched. The call would then stay in the program and break
    # `jax.grad`, so the worker's index is passed as a batched argument that nothing reads.
    return call(lax.axis_index(axes[-1]), list(arguments))
