"""What an island without a first state does after a poll. `test_island.py` has the same on real sockets."""

import pytest

from crossover_jax.islands.lifecycle.joining import Action, Deadlines, Poll, decide

DEADLINES = Deadlines(settle=10.0, give_up=20.0)
EARLY, LATE, TOO_LATE = 5.0, 15.0, 25.0
DONOR = {"b": {"origin": "a checkpoint", "donor": True}}
LONER = {"b": {"origin": "a checkpoint"}}
NEWCOMER = {"b": {}}
SILENT = {"b": "no answer"}
NO_ROSTER = {"roster": "OSError"}
FETCH, CHECKPOINT, SEED, WAIT, FAIL = Action.FETCH, Action.CHECKPOINT, Action.SEED, Action.WAIT, Action.FAIL

# A poll, and the action early, late, and too late.
FRESH = {
    "alone": (Poll({}, {}), [SEED, SEED, SEED]),
    "with another newcomer": (Poll(NEWCOMER, {}), [SEED, SEED, SEED]),
    "not the founder": (Poll(NEWCOMER, {}, has_tried_founding=True), [WAIT, WAIT, FAIL]),
    "a silent peer": (Poll({}, SILENT, is_cut_off=True), [WAIT, SEED, SEED]),
    "no roster": (Poll({}, NO_ROSTER, is_cut_off=True), [WAIT, WAIT, FAIL]),
    "the run has begun": (Poll(NEWCOMER, {}, has_begun=True), [WAIT, WAIT, FAIL]),
    "a donor": (Poll(DONOR, {}), [FETCH, FETCH, FETCH]),
    "a donor that gave nothing": (Poll(DONOR, SILENT, has_tried_fetching=True), [WAIT, WAIT, WAIT]),
    "a loner": (Poll(LONER, {}, has_begun=True), [WAIT, FETCH, FETCH]),
    "a loner that delivered nothing": (Poll(LONER, {}), [SEED, FETCH, FETCH]),
    "a loner that gave nothing": (Poll(LONER, SILENT, has_begun=True, has_tried_fetching=True), [WAIT, WAIT, WAIT]),
}
RESTORED = {
    "alone": (Poll({}, {}), [CHECKPOINT] * 3),
    "cut off": (Poll({}, SILENT, is_cut_off=True), [WAIT, CHECKPOINT, CHECKPOINT]),
    "one of two is silent": (Poll(NEWCOMER, {"c": "no answer"}), [CHECKPOINT] * 3),
    "a donor": (Poll(DONOR, {}), [FETCH] * 3),
    "a donor whose link failed": (Poll(DONOR, SILENT, has_tried_fetching=True), [WAIT, CHECKPOINT, CHECKPOINT]),
    "a donor with a NaN": (Poll(DONOR, {}, has_tried_fetching=True), [CHECKPOINT] * 3),
    "a loner": (Poll(LONER, {}, has_begun=True), [CHECKPOINT] * 3),
}


@pytest.mark.parametrize("case", FRESH)
def test_an_island_without_a_checkpoint(case):
    poll, expected = FRESH[case]
    assert [decide(poll, False, now, DEADLINES) for now in (EARLY, LATE, TOO_LATE)] == expected


@pytest.mark.parametrize("case", RESTORED)
def test_an_island_with_a_checkpoint(case):
    poll, expected = RESTORED[case]
    assert [decide(poll, True, now, DEADLINES) for now in (EARLY, LATE, TOO_LATE)] == expected
