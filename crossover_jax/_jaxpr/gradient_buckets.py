"""Finds the points in a traced backward pass at which parts of the gradient are complete and can be sent."""

from typing import NamedTuple

from crossover_jax._jaxpr.reading import Equation, Program, contains, is_literal, open_jaxpr, scan_arguments

# The last bucket cannot overlap, so it should be small. But each bucket pays the latency of an all-reduce.
MAX_BUCKETS = 16


class Bucket(NamedTuple):
    """The indices of the gradient leaves whose all-reduce starts at one equation."""

    complete: list[int]  # computed before the equation
    stacked: dict[int, int]  # for leaves that a scan computes layer by layer: leaf index -> scan output index


def plan_buckets(gradient: Program, num_leaves: int) -> dict[int, Bucket]:
    """Group a gradient's leaves into buckets, by the position of the matmul or scan that each can overlap with.

    The leaves are the program's first results. Those that are complete too late are in no bucket.
    """
    leaves = index_leaves(gradient, num_leaves)
    sizes = {leaf: variable.aval.size for variable, leaf in leaves.items()}
    min_size = max(1, sum(sizes.values()) / MAX_BUCKETS)
    buckets: dict[int, Bucket] = {}
    complete: list[int] = []
    for position, equation in enumerate(gradient.eqns):
        results = {leaves[variable]: i for i, variable in enumerate(equation.outvars) if variable in leaves}
        stacked = {leaf: i for leaf, i in results.items() if _is_stacked(equation, i)}
        if sum(sizes[leaf] for leaf in stacked) < min_size:
            stacked = {}
        is_full = sum(sizes[leaf] for leaf in complete) >= min_size
        if stacked or (is_full and contains(equation, _is_matmul)):
            buckets[position] = Bucket(complete, stacked)
            complete = []
        complete += [leaf for leaf in results if leaf not in stacked]
    return buckets


def index_leaves(gradient: Program, num_leaves: int) -> dict:
    """Map the variables of a program's first `num_leaves` results to their indices."""
    results = open_jaxpr(gradient).outvars[:num_leaves]
    return {variable: i for i, variable in enumerate(results) if not is_literal(variable)}


def _is_stacked(equation: Equation, result: int) -> bool:
    """Whether the equation is a scan of several iterations, each of which computes one slice of this result."""
    if equation.primitive.name != "scan" or equation.params["length"] < 2:
        return False
    _, num_carried = scan_arguments(equation)
    return result >= num_carried


def _is_matmul(equation: Equation) -> bool:
    """Return whether an equation is a matmul or a convolution."""
    return equation.primitive.name in ("dot_general", "conv_general_dilated")
