"""Times training steps with and without their exchange. All take SGD, so that one step without serves them all."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from crossover_jax.algorithms.algorithm import Algorithm
from crossover_jax.commands.checks import decoder, training
from crossover_jax.commands.device_checks import Report, hidden_share, seconds_per_call
from crossover_jax.workers.mesh import Workers, axis_sizes, mesh_of
from crossover_jax.workers.state import split

OPTIMIZER = optax.sgd(1e-3)
CPU_WIDTH = 64
TURNS = 2
LEAST_EXCHANGE = 0.1  # as a share of the compute; the overlap of a shorter one is lost in the noise


class Program(NamedTuple):
    algorithm: Algorithm
    loss: Callable = decoder.loss


def width_for(megabytes: float, platform: str) -> int:
    """An accelerator needs a model of `megabytes`, or the time would be that of launching its steps."""
    if platform == "cpu":
        return CPU_WIDTH
    return 128 * max(1, round((megabytes * 1e6 / 4 / decoder.NUM_MATRICES) ** 0.5 / 128))


def rows_for(width: int) -> int:
    return width // 8


def programs(workers: Workers) -> dict[str, Program]:
    """By name. Workers that one device simulates have no link, so nothing of theirs can be hidden."""
    (n,) = axis_sizes(workers, "worker")
    algorithms = {"no exchange": Algorithm(OPTIMIZER.init, _local_update)}
    algorithms |= {method.name: method.around(OPTIMIZER, n) for method in training.METHODS}
    found = {name: Program(algorithm) for name, algorithm in algorithms.items()}
    if mesh_of(workers) is not None:
        found |= {f"{name}, no model": Program(x, _loss_without_products) for name, x in algorithms.items()}
    return found


def measure(workers: Workers, width: int, begin_stage: Callable[[str], None]) -> list[Report]:
    """For each method, the seconds of a step (`both`), of its `compute` and its `exchange`, and the share `hidden`."""
    (n,) = axis_sizes(workers, "worker")
    tokens, seconds = split(decoder.tokens(0, n, rows_for(width)), workers), {}
    for name, program in programs(workers).items():
        begin_stage(name)
        seconds[name] = _seconds(program, workers, width, tokens)
    return [_times_of(method.name, seconds) for method in training.METHODS]


def _times_of(name: str, seconds: dict[str, float]) -> Report:
    compute, both, exchange, hidden = seconds["no exchange"], seconds[name], None, None
    if f"{name}, no model" in seconds:
        # Every program pays for its launch and its update. Counted twice, they would look hidden.
        exchange = max(0.0, seconds[f"{name}, no model"] - seconds["no exchange, no model"])
        if exchange > LEAST_EXCHANGE * compute:
            hidden = hidden_share(exchange, compute, both)
    return {"name": name, "both": both, "compute": compute, "exchange": exchange, "hidden": hidden}


def _seconds(program: Program, workers: Workers, width: int, tokens: jax.Array) -> float:
    step, t = training.step_of(program.algorithm, workers, program.loss), np.int32(training.PERIOD)
    state = training.initial_state(program.algorithm, workers, width)
    return seconds_per_call(lambda state: step(state, tokens, t)[0], state, TURNS)


def _local_update(grads: Any, state: Any, params: Any, step: jax.Array) -> tuple[Any, Any]:
    updates, state = OPTIMIZER.update(grads, state, params)
    return optax.apply_updates(params, updates), state


def _loss_without_products(params: decoder.Params, tokens: jax.Array) -> Any:
    return optax.tree.norm(params, squared=True)
