"""Outer steps between islands compute what `cj.diloco(stream=True)` does, and nobody waits."""

import asyncio

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.islands import Diloco, Mismatch, static
from crossover_jax.islands.outer import segments, sizes, updates
from crossover_jax.islands.simulated import Network, SimulatedIsland
from tests.islands.helpers import run
from tests.islands.outer_runs import Run, first_params

SEVERAL_ROWS = {"w": (520, 256), "b": (9,)}  # two in each of eight segments


@pytest.fixture
def short_rows(monkeypatch):
    """Shapes with four short rows in each of four segments.

    The cut is cached by shapes, so no test uses these without this fixture.
    """
    monkeypatch.setattr(segments, "SHORTEST_ROW", segments.SHORTEST_ROW // 8)
    return {"w": (72, 256), "b": (9,)}


def distance(trainer, target=0.0):
    return float(np.sqrt(np.mean((np.asarray(trainer.params["w"]) - target) ** 2)))


def simulated_and_islands(names, settings, shapes, steps, inner, gradient):
    """The workers' θ after so many steps of `cj.diloco(stream=True)`, and a function that gives that of islands."""
    first, rng = first_params(shapes), np.random.default_rng(1)
    data = jax.tree.map(lambda x: rng.standard_normal((len(names), *x.shape)).astype(np.float32), first)
    outer = optax.sgd(settings.learning_rate, momentum=settings.momentum, nesterov=True)
    algorithm = cj.diloco(inner, outer, settings.every, stream=True, delay=settings.delay, wire=settings.wire)
    expected = jax.tree.map(lambda x: np.stack([x] * len(names)), first)
    state = jax.jit(jax.vmap(algorithm.init))(expected)
    update = jax.jit(jax.vmap(algorithm.update, in_axes=(0, 0, 0, None), axis_name="worker"))
    for t in range(steps):
        expected, state = update(jax.tree.map(gradient, expected, data), state, expected, t)

    @jax.jit
    def step(params, opt_state, i):
        gradients = jax.tree.map(lambda x, y: gradient(x, y[i]), params, jax.device_put(data))
        changes, opt_state = inner.update(gradients, opt_state)
        return optax.apply_updates(params, changes), opt_state

    async def scene():
        islands = Run(names, algorithm=settings, shapes=shapes)
        await islands.gather(names)
        states = [(first, jax.jit(inner.init)(first))] * len(names)
        for _ in range(steps):
            for i, name in enumerate(names):
                params, opt_state = step(*states[i], i)
                states[i] = islands[name].island.exchange(params, params), opt_state
            await asyncio.sleep(1.0)
        return jax.tree.map(lambda *each: np.stack(each), *(params for params, _ in states))

    return jax.device_get(expected), lambda: run(scene())


@pytest.mark.parametrize(
    ("names", "every", "delay", "shapes"),
    [("abc", 8, 2, SEVERAL_ROWS), ("ab", 5, 1, {"w": (12, 5), "s": (), "none": (0, 3)}), ("abcde", 4, 3, {"w": (3,)})],
)
def test_islands_compute_the_simulated_streamed_diloco(names, every, delay, shapes):
    settings = Diloco(every, delay, learning_rate=0.8, momentum=0.6, wire=None)
    inner = optax.sgd(0.1, momentum=0.5)
    expected, of_islands = simulated_and_islands(names, settings, shapes, 3 * every + 2, inner, lambda x, y: x - y)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=2e-6), of_islands(), expected)


def test_in_two_bits_they_do_so_by_both_error_feedbacks():
    """Their blocks are others than a mesh's, so roundings differ. Those of constant gradients must not add up."""
    settings, shapes = Diloco(every=4, delay=1), {"w": (64, 32)}
    expected, of_islands = simulated_and_islands("abc", settings, shapes, 120, optax.sgd(0.01), lambda x, y: y)
    moved = np.std(expected["w"] - first_params(shapes)["w"])
    assert np.std(of_islands()["w"] - expected["w"]) < 0.1 * moved  # above 0.15 without either feedback


@pytest.mark.parametrize("wire", ["int2", "int8"])
def test_the_weights_give_the_optimum(wire):
    async def scene():
        islands = Run("ab", algorithm=Diloco(every=8, wire=wire))
        await islands.begin("ab", a={"target": 1.0, "weight": 3.0}, b={"target": -1.0})
        await asyncio.sleep(150)
        assert await islands.agrees()
        assert islands.count(updates.FETCHED) == 0
        return await islands.finish()

    first, second = run(scene())
    np.testing.assert_allclose(first.params["w"].mean(), (3 * 1.0 - 1.0) / 4, atol=0.05)
    np.testing.assert_array_equal(first.params["w"], second.params["w"])


@pytest.mark.parametrize("victims", ["a", "bcd"], ids=["the founder", "all others"])
def test_the_rest_train_on(victims):
    async def scene():
        islands = Run("abcd")
        islands.add("a").start(found=True)
        for name in "bcd":
            islands.add(name).start()
        await asyncio.sleep(40)
        for name in victims:
            await islands[name].kill()
        for trainer in islands.trainers.values():
            trainer.target = 2.0
        before = {name: trainer.island.status() for name, trainer in islands.trainers.items()}
        await asyncio.sleep(100)
        for name, status in before.items():
            steps, due, counted = (
                islands[name].island.status()[key] - status[key] for key in ("steps", "due", "exchanged")
            )
            assert steps >= 97
            assert counted >= due - 3 > 75  # islands that step at different moments have a delay of up to 2.5 steps
            assert distance(islands[name], 2.0) < 0.1
        assert await islands.agrees()

    run(scene())


def test_an_owner_dies_between_two_of_its_sends():
    class Fatal(Network):
        victim, is_armed, answers = None, False, 0

        def loses(self, head):
            if self.is_armed and head.get("from") == "b" and "replies" in head:
                self.answers += 1
                if self.answers == 2:
                    self.victim = asyncio.get_running_loop().call_later(0.5, asyncio.create_task, islands["b"].kill())
                return self.answers >= 2
            return False

    islands = Run("abcd", network=Fatal(latency=0.01))

    async def scene():
        await islands.begin("abcd")
        await asyncio.sleep(20)
        islands.network.is_armed = True
        await asyncio.sleep(40)
        assert list(islands.trainers) == ["a", "c", "d"]
        assert await islands.agrees()

    run(scene())


@pytest.mark.parametrize(("seconds", "period"), [pytest.param(2.0, 8, marks=pytest.mark.slow), (6.0, 32)])
def test_a_slow_island_counts_and_lengthens_only_the_period(seconds, period):
    async def scene():
        islands = Run("abc", algorithm=Diloco(every=20 if seconds == 2 else 8))
        await islands.begin("abc", c={"seconds": seconds})
        await asyncio.sleep(300)
        return {name: trainer.island.status() for name, trainer in islands.trainers.items()}

    status = run(scene())
    assert status["a"]["steps"] >= 295
    assert status["c"]["exchanged"] > 0.85 * status["c"]["due"] > 0
    assert status["a"]["period"] <= (21 if seconds == 2 else period)


def test_the_period_is_four_times_the_delay_of_a_slow_link():
    async def scene():
        islands = Run("ab", network=Network(round_trip=6.0, timeout=20.0), patience=60.0)
        await islands.gather("ab")
        await asyncio.sleep(40)
        for trainer in islands.trainers.values():
            trainer.start()
        await asyncio.sleep(300)
        return islands["a"].island.status()

    status = run(scene())
    assert 4 * 3 <= status["period"] <= 4 * 8  # a mean takes one way, or there and back
    assert status["exchanged"] > 0.85 * status["due"]


def test_a_loop_that_evaluates_holds_nobody_up_and_its_island_follows():
    async def scene():
        islands = Run("abc")
        await islands.begin("abc", a={"target": 2.0}, b={"target": 2.0}, c={"target": 2.0})
        await asyncio.sleep(10)
        await islands["c"].stop()
        counted = islands["a"].counted
        await asyncio.sleep(100)
        assert islands["a"].counted - counted >= 90
        assert distance(islands["c"], 2.0) > 1
        assert await islands.agrees()
        for _ in range(islands.algorithm.delay):
            await islands["c"].step()
        assert distance(islands["c"], 2.0) < 0.3
        assert islands.count(updates.FETCHED) == 0

    run(scene())


def test_an_island_whose_loop_is_away_for_long_falls_behind_within_its_memory_and_catches_up(monkeypatch):
    monkeypatch.setattr(sizes, "LEAST_BYTES", 40_000)  # four periods

    async def scene():
        islands = Run("abc")
        await islands.begin("abc", a={"target": 2.0}, b={"target": 2.0}, c={"target": 2.0})
        await asyncio.sleep(10)
        await islands["c"].stop()
        counted = islands["a"].counted
        await asyncio.sleep(150)
        assert islands["a"].counted - counted >= 135
        assert 1 <= islands["c"].replica.fullness < 1.2
        assert islands["c"].island.status()["missing_parts"] == 8
        islands["c"].start()
        await asyncio.sleep(20)
        assert await islands.agrees()
        assert distance(islands["c"], 2.0) < 0.1

    run(scene())


def test_a_donor_whose_loop_is_busy_holds_up_no_round_and_another_gives_its_parts():
    async def scene():
        islands = Run("abc", patience=60.0)
        await islands.begin("ab")
        await asyncio.sleep(30)
        await islands.add("c").join()
        await islands["a"].stop()
        islands["c"].start()
        counted = islands["b"].counted
        await asyncio.sleep(24)
        assert islands["b"].counted - counted >= 21
        assert islands["c"].counted >= 12
        assert await islands.agrees()

    run(scene())


def test_an_island_whose_processor_rounds_otherwise_is_told_and_takes_the_others_bits():
    async def scene():
        islands = Run("ab")
        await islands.begin("ab")
        await asyncio.sleep(20)
        store = islands["b"].island._exchange._store
        values = store._values[0]
        store._values[0], _ = store._programs.begin([x * (1 + 2**-20) for x in values.slow], values.momentum)
        assert not await islands.agrees()
        await asyncio.sleep(24)
        assert await islands.agrees()
        assert islands.count(updates.DEVIATING) == islands.count(updates.FETCHED) == 1

    run(scene())


def test_a_newcomer_counts_after_one_period():
    async def scene():
        islands = Run("abc")
        await islands.begin("ab")
        await asyncio.sleep(50)
        newcomer = islands.add("c")
        await newcomer.join()
        newcomer.start()
        await asyncio.sleep(8)
        assert newcomer.counted > 0
        await asyncio.sleep(30)
        assert islands.count(updates.FETCHED) == 8
        assert await islands.agrees()

    run(scene())


@pytest.mark.parametrize("is_stale", [False, True])
def test_an_island_replays_the_means_that_it_has_missed_unless_it_takes_a_peers_state(is_stale, short_rows):
    async def scene():
        islands = Run("abc", algorithm=Diloco(every=4, delay=1), shapes=short_rows, patience=60.0)
        await islands.begin("abc")
        await asyncio.sleep(10)
        params, counts, outer_state = islands["c"].checkpoint()
        await asyncio.sleep(3 * islands.algorithm.every)
        await islands["c"].kill()
        islands.add("c").resume((params, counts if is_stale else counts | {"c@0": 30.0}, outer_state))
        await asyncio.sleep(16)
        assert await islands.agrees()
        assert islands.count(updates.FETCHED) == is_stale * len(list(islands["c"].replica))

    run(scene())


@pytest.mark.parametrize("names", ["a", "abc"])
def test_a_flipped_bit_reaches_nobody(names):
    async def scene():
        islands = Run(names)
        await islands.begin(names)
        await asyncio.sleep(100)
        assert await islands.agrees()
        for part in islands["a"].replica:  # also those that it owns next
            islands["a"].damage(part.segment, part.row, lambda slow: slow.put(0, 1e30))
        await asyncio.sleep(30)
        assert await islands.agrees()
        assert islands.count(updates.DAMAGED) == 8
        assert max(distance(trainer) for trainer in islands.trainers.values()) < 0.1

    run(scene())


def test_parameters_that_are_not_in_the_state_begin_a_period_later():
    async def scene():
        islands = Run("ab")
        for name in "ab":
            trainer = islands.add(name, target=1.0)
            trainer.params = jax.tree.map(np.copy, trainer.params)
            trainer.start({})
        await asyncio.sleep(120)
        assert await islands.agrees()
        assert distance(islands["a"], 1.0) < 0.1

    run(scene())


@pytest.mark.slow
def test_all_links_carry_the_same_with_any_number_of_islands(short_rows):
    async def sent(count):
        names = [f"i{number}" for number in range(count)]
        network = Network(latency=0.01)
        islands = Run(names, algorithm=Diloco(every=4, delay=1), network=network, shapes=short_rows)
        await islands.begin(names)
        await asyncio.sleep(8)
        network.sent.clear()
        await asyncio.sleep(24)
        return np.array([network.sent[name] for name in names]) / 24 * count / (count - 1)

    ring = 2 * 4 * np.prod(short_rows["w"])
    for each in run(sent(2)), run(sent(7)):
        np.testing.assert_allclose(each, ring / 4 / 15, rtol=0.15)


@pytest.mark.parametrize(
    ("theirs", "message"),
    [
        ({"algorithm": Diloco(every=10)}, "diloco.every must be as on a, 8, got 10"),
        ({"algorithm": Diloco(every=8, momentum=0.9)}, "diloco.momentum must be as on a, 0.5, got 0.9"),
        ({"algorithm": None, "cut": cj.whole()}, "algorithm must be as on a, diloco, got none"),
    ],
)
def test_an_island_with_other_settings_is_told_which(theirs, message):
    async def scene():
        islands = Run("ab")
        await islands.begin("a")
        await islands.add("b", **theirs).join()

    with pytest.raises(Mismatch, match=message):
        run(scene())


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: {}, "needs `cut=cj.by_size"),
        (lambda: {"algorithm": "diloco"}, r"must be an `islands.Diloco\(\)`"),
        (lambda: {"algorithm": Diloco(), "wire": "int8"}, "`wire` is read only by gossip"),
        (lambda: {"algorithm": Diloco(delay=0)}, "`delay` must be from 1 to 19, got 0"),
        (lambda: {"algorithm": Diloco(error_decay=1.0)}, "`error_decay` must be at most 0.95"),
    ],
)
def test_bad_arguments_are_named(make, message):
    with pytest.raises(ValueError, match=message):
        SimulatedIsland(Network(), static({"a": "a:1"}), "a", like=first_params(), **make())


@pytest.mark.parametrize("is_committed", [False, True])
def test_no_exchange_after_the_first_compiles(is_committed, caplog):
    async def scene():
        params = jax.device_put(np.ones(44, np.float32), jax.devices()[1] if is_committed else None)
        island = SimulatedIsland(Network(), static({"a": "a:1"}), "a", like=params, algorithm=Diloco(4, 1))
        params = await island.joined(params, {})
        for step in range(12):
            params = params + 1
            with jax.log_compiles(step > 0):
                params = island.exchange(params, params)
            await asyncio.sleep(1.0)
        assert island.status()["exchanged"] > 4
        await island.left()

    run(scene())
    assert "XLA compilation" not in caplog.text
