"""Refuses workers that start AllReduce or DiLoCo with different weights. These give all workers the same updates."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax

from crossover_jax._base.leaves import PyTree, flatten, is_key, travels
from crossover_jax._jaxpr.guard import find_marked_origins
from crossover_jax._jaxpr.reading import Program
from crossover_jax.workers.arguments import Place
from crossover_jax.workers.consensus import first_difference
from crossover_jax.workers.state import describe_leaf

_PROBLEM = "AllReduce keeps workers as far apart as they begin. It needs equal weights, as does `diloco`, but"


class Weight(NamedTuple):
    """The location of a parameter leaf in a step's arguments."""

    place: Place  # the position or keyword by which the argument was passed
    name: Place  # the argument's name, for the error
    leaf: int  # the index among the argument's leaves


def find_parameter_inputs(step: Program, arguments: Sequence[Any], num_own: int, axes: tuple[str, ...]) -> list[int]:
    """Find which of a traced step's first `num_own` arguments hold the parameters that AllReduce trains.

    Raises `ValueError` if the step draws the parameters from a random key or an index that differs between workers.
    """
    labels = [{*axes} if is_key(x) else {i} if i < num_own else set() for i, x in enumerate(arguments)]
    origins = find_marked_origins(step, [frozenset(label) for label in labels], axes)
    if not origins.isdisjoint(axes):
        raise ValueError(
            f"{_PROBLEM} this step draws its parameters from a key or an index that differs between workers. Draw them "
            "from a key that the step makes of a seed, `jax.random.key(seed)`, or before the step, and pass `copies`."
        )
    return sorted(i for i in origins if isinstance(i, int))


def check_equal_weights(arguments: Mapping[Place, PyTree], positions: Sequence[Weight]) -> None:
    """Raise `ValueError` if the workers' initial weights, at these positions of a call's arguments, differ."""
    flat = {place: flatten(arguments[place]) for place in {position.place for position in positions}}
    weights = {
        describe_leaf(flat[place][0][i], f"argument {name!r}"): flat[place][1][i]
        for place, name, i in positions
        if travels(flat[place][1][i])
    }
    if not any(isinstance(leaf, jax.core.Tracer) for leaf in weights.values()) and (found := first_difference(weights)):
        raise ValueError(
            f"{_PROBLEM} {found[0]} differs between workers 0 and {found[1]}. Initialize one worker and pass "
            "`copies` of it, or `copies(mean_over_workers(state), workers)`."
        )
