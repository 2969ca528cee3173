import threading
import time

import numpy as np

from crossover_jax.islands.protocol.clock import Clock


def test_merging_is_idempotent_and_in_any_order():
    one, two, three = {"a@1": 5.0, "b@1": 2.0, "crashed@1": 0.0}, {"b@1": 7.0}, {"a@1": 3.0, "a@2": 1.0}
    expected = {"a@1": 5.0, "b@1": 7.0, "a@2": 1.0}
    for order in ((one, two, three), (three, two, one), (two, one, three, one, two)):
        clock = Clock()
        for counts in order:
            clock.merge(counts)
        assert clock.counts == expected
        assert clock.total == 13.0


def test_of_too_many_lives_those_that_delivered_most_count_and_ones_own(monkeypatch):
    monkeypatch.setattr("crossover_jax.islands.protocol.clock.MAX_LIVES", 10)
    rng = np.random.default_rng(0)
    clock, totals = Clock(), [10.0 * 9]
    clock.merge({f"b@{i}": 10.0 for i in range(10)})  # as many as there is room for, before an own one
    clock.add("own@1", 0.5)
    for count in rng.permutation(100):
        clock.merge({f"a@{count}": float(count)})
        clock.add("own@1", 0.5)
        totals.append(clock.total)
    assert clock.counts.pop("own@1") == 50.5
    assert sorted(clock.counts.values()) == list(range(91, 100))
    assert totals == sorted(totals)  # it never goes back


def test_the_latest_counts_are_few_and_tell_all_islands_everything():
    rng, clocks, starts = np.random.default_rng(0), [Clock() for _ in range(20)], [0] * 20
    for t in range(4000):
        i, j = rng.choice(20, 2, replace=False)
        if t < 3000:
            starts[i] += rng.random() < 0.1
            clocks[i].add(f"i{i}@{starts[i]}", 1)
        clocks[i].merge(clocks[j].latest), clocks[j].merge(clocks[i].latest)
        assert len(clocks[i].latest) <= 64
    assert len(clocks[0].counts) > 200
    assert {clock.total for clock in clocks} == {3000.0}


def test_a_life_that_has_ended_still_counts():
    clock = Clock()
    clock.add("a@1", 64)
    clock.add("a@2", 64)
    assert clock.total == 128


def test_an_element_of_an_array_counts_as_a_number_of_python():
    clock = Clock()
    clock.add("a@1", np.float64(64))
    assert type(clock.counts["a@1"]) is float  # others get it as JSON


def test_what_one_thread_adds_is_not_lost_while_another_merges():
    class Slow(dict):
        def get(self, *args):
            found = super().get(*args)
            time.sleep(0.01)  # another thread's turn
            return found

    clock = Clock()
    clock.counts = Slow({"a@1": 1.0})
    calls = [(clock.add, ("a@1", 1)), (clock.merge, ({"a@1": 1.0},))] * 4
    threads = [threading.Thread(target=call, args=args) for call, args in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert clock.total == 5
