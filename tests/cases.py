"""Which cases of a test CI runs. The others repeat their proof: they are `slow`, for `make test-all`."""

import collections
import itertools
import pathlib
import re

import pytest


def slow_except(cases, *quick):
    """Mark all `cases` of a one-argument `pytest.mark.parametrize` as `slow`, except those in `quick`."""
    unknown = [case for case in quick if case not in cases]
    if unknown:
        raise ValueError(f"`quick` must be among the cases {list(cases)}, got {unknown}.")
    return [pytest.param(case, marks=() if case in quick else pytest.mark.slow) for case in cases]


def thin_out_products(items):
    """Of each test with the marker `each_value_once`, keep enough cases for every pair of values of its arguments.

    Those that are not needed for every single value are `slow`.
    """
    tests = collections.defaultdict(list)
    for item in items:
        if item.get_closest_marker("each_value_once") and not item.get_closest_marker("slow"):
            tests[item.path, item.originalname].append(item)
    repeats = set()
    for cases in tests.values():
        # By identity, because values such as arrays cannot be hashed.
        values = [{(name, id(value)) for name, value in case.callspec.params.items()} for case in cases]
        pairs = [set(itertools.combinations(sorted(case_values), 2)) for case_values in values]
        quick = find_set_cover(values)
        quick_pairs = set().union(*(pairs[index] for index in quick))
        slow = find_set_cover([case_pairs - quick_pairs for case_pairs in pairs])
        for index, case in enumerate(cases):
            if index in slow:
                case.add_marker(pytest.mark.slow)
            elif index not in quick:
                repeats.add(case)
    items[:] = [item for item in items if item not in repeats]


def find_set_cover(sets):
    """Return the indices of a few sets that together hold all elements, each about equally often.

    >>> find_set_cover([{letter, number} for letter in "abc" for number in (1, 2)])
    [0, 3, 4]
    """
    uses = collections.Counter()
    missing = set().union(*sets)
    chosen = []

    def rank(index):
        return -len(sets[index] & missing), sum(uses[element] for element in sets[index])

    while missing:
        best = min(range(len(sets)), key=rank)
        chosen.append(best)
        uses.update(sets[best])
        missing -= sets[best]
    return chosen


def where_installed(cases):
    """Return the cases, but without those that are named after islands if that extension's folder is missing."""
    has_islands = (pathlib.Path(__file__).parents[1] / "crossover_jax" / "islands" / "__init__.py").exists()
    return [case for case in cases if has_islands or not re.search("island|spot.sh", str(case))]
