"""The colour of each algorithm, in all pictures."""

import itertools
from collections.abc import Sequence

# The first eight are Okabe and Ito's, for colour-blind readers. report_page.css lightens them for dark pages.
ALGORITHM_COLOURS = {
    "crossover": "#0072b2",
    "sgp": "#e69f00",
    "allreduce": "#000000",
    "multi_gossip": "#cc79a7",
    "crossover_overlap": "#56b4e9",
    "crossover_paper": "#d55e00",
    "diloco": "#009e73",
    "alone": "#777777",
    "gossip": "#8c5fd3",
    "d_psgd": "#a6761d",
    "local_sgd": "#999933",
    "outer": "#d1356b",
    "noloco": "#66b32e",
    "des_loc": "#22b8b0",
    "crossover_phases": "#8291c9",
}
COLOURS = tuple(ALGORITHM_COLOURS.values())


def assign_colours(algorithms: Sequence[str | None]) -> list[int]:
    """Return an index into `COLOURS` for each line of a picture. Repeated and unknown algorithms get unused ones.

    >>> assign_colours(["allreduce", "mine.py:make", "crossover", "crossover"])
    [2, 1, 0, 3]
    """
    reserved = {name: index for index, name in enumerate(ALGORITHM_COLOURS) if name in algorithms}
    unused = itertools.cycle(sorted(range(len(COLOURS)), key=lambda index: index in reserved.values()))
    return [reserved.pop(name) if name in reserved else next(unused) for name in algorithms]
