"""Which cases of a test `make test` runs. The others repeat their proof: they are `slow`, for `make test-all`."""

import collections

import pytest


def slow_except(cases, *quick):
    """`cases` for `pytest.mark.parametrize` with one argument; all are `slow` but those in `quick`."""
    unknown = [case for case in quick if case not in cases]
    if unknown:
        raise ValueError(f"`quick` must be among the cases {list(cases)}, got {unknown}.")
    return [pytest.param(case, marks=() if case in quick else pytest.mark.slow) for case in cases]


def mark_repeats_as_slow(items):
    """Of each test with the marker `each_value_once`, leave enough cases that every value of every argument runs."""
    tests = collections.defaultdict(list)
    for item in items:
        if item.get_closest_marker("each_value_once") and not item.get_closest_marker("slow"):
            tests[item.path, item.originalname].append(item)
    for cases in tests.values():
        # By identity, because values such as arrays cannot be hashed.
        values = [{(name, id(value)) for name, value in case.callspec.params.items()} for case in cases]
        quick = covering(values)
        for index, case in enumerate(cases):
            if index not in quick:
                case.add_marker(pytest.mark.slow)


def covering(sets):
    """The positions of a few sets that together hold all elements, each about as often as the others.

    >>> covering([{letter, number} for letter in "abc" for number in (1, 2)])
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
