"""After pauses, returns, partitions and outliers, the model of outer steps is the right one, and says whose it is."""

import asyncio

import jax
import numpy as np
import optax
import pytest

from crossover_jax.islands import Diloco, OuterState, through
from crossover_jax.islands.outer import updates
from crossover_jax.islands.simulated import Network
from tests.islands.helpers import run
from tests.islands.outer_runs import STEP, Run, moving_its_table

SHAPES = {"w": (40,)}


def defaults(names, **keys):
    return Run(names, **{"algorithm": Diloco(), "shapes": SHAPES, "patience": 60.0} | keys)


def with_tables(names, size=40, **keys):
    """Each island moves a leaf of its own in each step, so the model shows whose steps it holds."""
    return defaults(names, shapes=dict.fromkeys(names, (size,)), **keys)


def steps_in(islands, params, share):
    """By island, if each step has had this share of its mean."""
    gain = islands.algorithm.gain
    return {name: float(np.mean(params[name] - islands.first[name])) / STEP / gain / share for name in params}


def slope(params):
    return float(np.mean(params["w"]))


# Planned weights


@pytest.mark.parametrize("how", ["pauses", "is killed"])
def test_a_small_site_does_not_take_the_model_while_a_large_one_is_away(how):
    async def scene():
        islands = defaults("ab")
        large = {"target": 1.0, "weight": 98.0, "seconds": 0.1}
        await islands.begin("ab", a=large, b={"target": -1.0, "weight": 2.0, "seconds": 0.1})
        await asyncio.sleep(15)
        await (islands["a"].stop() if how == "pauses" else islands["a"].kill())
        await asyncio.sleep(10)
        return slope(islands["b"].island.outer_state().slow), slope((await islands.finish())[0].params)

    # Five outer steps with 2 % of the way to the other optimum, twice over by the momentum.
    assert min(run(scene())) > 0.96 - 5 * 0.02 * 2 * 2 * 0.65


def test_islands_with_the_same_data_stand_in_for_each_other():
    async def scene():
        islands = defaults("abc", algorithm=Diloco(every=8))
        alike = {"target": 1.0, "label": "x", "seconds": 0.1}
        await islands.begin("abc", a=alike, b=alike, c={"target": -1.0, "label": "y", "weight": 2.0, "seconds": 0.1})
        await islands["b"].stop()
        await asyncio.sleep(12)
        return islands["a"].island.outer_state().slow

    assert slope(run(scene())) == pytest.approx(0.0, abs=0.05)


# Work is counted


def test_an_island_that_returns_on_a_slow_link_counts_again():
    async def scene():
        network = Network(rate=600, packet=68, round_trip=0.002, timeout=1000.0)
        islands = with_tables("ab", size=8 * 128, network=network, patience=600.0, algorithm=Diloco(every=8))
        keys = {"seconds": 0.05, "timeout": 1000.0}
        await islands.begin("ab", a=keys, b=keys)
        for trainer in islands.trainers.values():
            moving_its_table(trainer)
        await asyncio.sleep(8)
        await islands["b"].kill()
        await asyncio.sleep(2)
        await islands["a"].stop()  # it only hands its state over, which saves the test 600 steps
        islands["a"].seconds = 2.0
        islands["a"].start()
        await moving_its_table(islands.add("b", **keys)).join()
        islands["a"].seconds = 0.05
        islands["b"].start()
        await asyncio.sleep(70)
        return islands["b"].island.status()

    status = run(scene())
    assert status["counts"][updates.FETCHED] <= 10  # of 8 parts
    assert status["missing_parts"] == 0
    assert status["exchanged"] > 50


def test_a_newcomer_from_far_away_counts_as_one_that_was_there():
    async def counted(is_late):
        islands = with_tables("ab", network=Network(round_trip=0.3, timeout=10.0))
        keys = {"seconds": 0.005}
        if is_late:
            await moving_its_table(islands.add("a", **keys)).join(found=True)
            islands["a"].start()
            await moving_its_table(islands.add("b", **keys)).join()
            islands["b"].start()
        else:
            await islands.begin("ab", a=keys, b=keys)
        await asyncio.sleep(8)
        return islands["b"].counted

    assert run(counted(is_late=True)) > 0.4 * run(counted(is_late=False)) > 40


def test_nobody_is_dismissed_while_bytes_move():
    """A change of c takes six times `patience`, and b waits for the mean that it goes into."""

    class OneSlowLink(Network):
        def delay(self, sender, size):
            return super().delay(sender, size) + (30.0 if sender == "c" and size else 0.0)

    async def scene():
        islands = Run("abc", algorithm=Diloco(every=4, delay=1), network=OneSlowLink(timeout=100.0), patience=5.0)
        await islands.begin("abc", c={"bind": None})
        await asyncio.sleep(200)
        return islands

    islands = run(scene())
    assert islands.count(updates.FETCHED) == 0
    assert islands["c"].counted >= 5


def test_a_late_change_counts_later():
    class Deaf(Network):
        """Every third request of b is late, so b gets the mean of a round without its change."""

        requests = 0

        def begin(self, answer, conversation):
            send = conversation.other.send

            async def without_change(head, *body):
                if "request" in head and head["from"] == "b":
                    self.requests += 1
                    if self.requests % 3 == 0:
                        await asyncio.sleep(9.0)
                await send(head, *body)

            conversation.other.send = without_change
            super().begin(answer, conversation)

    async def scene():
        islands = with_tables("ab", network=Deaf(latency=0.01, timeout=10.0), algorithm=Diloco(every=8, delay=1))
        await islands.begin("ab")
        for trainer in islands.trainers.values():
            moving_its_table(trainer)
        await asyncio.sleep(300)
        status = islands["b"].island.status()
        assert status["exchanged"] < 0.75 * status["due"]
        return steps_in(islands, (await islands.finish())[0].params, 0.5), status

    held, status = run(scene())
    # A segment that is late many times in a row makes a long change, of which the outer momentum repeats less.
    assert held["b"] / held["a"] > max(0.85, 0.15 + status["exchanged"] / status["due"])
    assert held["b"] / status["steps"] == pytest.approx(status["goodput"], abs=0.05)


def test_islands_behind_nat_keep_their_work_while_the_only_reachable_one_is_away():
    async def scene():
        islands = with_tables("abcd")
        islands.roster = through()
        moving_its_table(islands.add("a", seconds=0.5)).start(found=True)
        await asyncio.sleep(2)
        islands.roster = through("a:1")
        for name in "bcd":
            moving_its_table(islands.add(name, bind=None, seconds=0.5)).start()
        await asyncio.sleep(40)
        checkpoint = islands["a"].checkpoint()
        await islands["a"].kill()
        await asyncio.sleep(120)
        islands.roster = through()
        moving_its_table(islands.add("a", seconds=0.5)).resume(checkpoint)
        await asyncio.sleep(120)
        params = (await islands.finish())[0].params
        return steps_in(islands, params, 0.25), islands["b"].steps, islands["b"].island.status()["work"]

    held, steps, reported = run(scene())
    assert all(0.6 < held[name] / steps < 1.3 for name in "bcd"), held
    assert max(held[name] for name in "bcd") < 1.5 * min(held[name] for name in "bcd")
    assert reported == pytest.approx(held, rel=0.05)


def test_a_stall_does_not_spoil_a_model_that_has_converged():
    """No mean comes for half of the run, while the learning rate falls."""

    async def error(stall):
        islands = defaults("ab", network=Network(latency=0.005, timeout=20.0))
        keys = {"seconds": 0.1}
        await islands.gather("ab", a=keys, b=keys)
        for trainer in islands.trainers.values():
            trainer.update = lambda params, trainer=trainer: {
                "w": params["w"] - np.float32(0.1 * (1 + np.cos(np.pi * trainer.steps / 150))) * (params["w"] - 1)
            }
            trainer.start()
        islands.network.round_trip = stall
        await asyncio.sleep(0.5)
        islands.network.round_trip = 0.0
        await asyncio.sleep(14.5)
        return np.mean(np.square((await islands.finish())[0].params["w"] - 1))

    assert run(error(stall=7.0)) < 0.005
    assert run(error(stall=0.0)) < 0.005


def test_nor_with_adam_whose_last_steps_are_too_short_to_repair_it():
    def adam(seed):
        rng, state = np.random.default_rng(seed), {"m": 0, "v": 0, "t": 0}

        def update(params):
            gradient, t = (params["w"] - 1) * np.square(rng.normal(size=(16, 40))).mean(0), state["t"] + 1
            state.update(m=0.9 * state["m"] + 0.1 * gradient, v=0.999 * state["v"] + 0.001 * gradient**2, t=t)
            rate = 0.03 * (t / 15 if t < 15 else (1 + np.cos(np.pi * min((t - 15) / 135, 1))) / 2)
            direction = state["m"] / (1 - 0.9**t) / np.sqrt(state["v"] / (1 - 0.999**t))
            return {"w": np.float32(params["w"] - rate * direction)}

        return update

    async def scene():
        network, now = Network(round_trip=0.02, timeout=10.0), asyncio.get_running_loop().time
        islands = defaults("ab", network=network)
        islands.first = {"w": np.full(40, 0.1, np.float32)}
        await islands.gather("ab", a={"seconds": 0.1}, b={"seconds": 0.1})
        delay, end = network.delay, now() + 7
        network.delay = lambda *message: delay(*message) + max(end - now(), 0)
        for seed, trainer in enumerate(islands.trainers.values()):
            trainer.update = adam(seed)
            trainer.start()
        await asyncio.sleep(15)
        return np.mean(np.square((await islands.finish())[0].params["w"] - 1))

    assert run(scene()) < 0.02


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    ("sides", "fast"), [(("ab", "cd"), ""), (("a", "bcd"), ""), (("a", "bcdefgh"), "a")], ids=["2:2", "1:3", "1:7"]
)
def test_the_sides_of_a_partition_are_merged_by_their_weights(sides, fast, seed):
    names = "".join(sides)

    async def scene():
        islands = Run(names, algorithm=Diloco(every=4, delay=1), seed=seed)
        await islands.begin(names, **{name: {"seconds": 0.2} for name in fast})
        await asyncio.sleep(6)
        islands.network.parts = [set(side) for side in sides]
        for side, target in zip(sides, (-5.0, 5.0), strict=True):
            for name in side:
                islands[name].target = target
        await asyncio.sleep(48 + seed)  # by then a failed link is left alone for the longest time, 30 s
        for trainer in islands.trainers.values():
            trainer.update = lambda params: params
        await asyncio.sleep(24)
        apart = [islands[name].params["w"] for name in names]
        islands.network.parts = []
        await asyncio.sleep(60)
        assert await islands.agrees()
        return islands["a"].params["w"], np.mean(apart, 0)

    np.testing.assert_allclose(*run(scene()), atol=1.0)  # the sides were 10 apart


@pytest.mark.parametrize("accumulated", [4, 40])
def test_all_weights_move_alike_if_gradients_are_accumulated(accumulated):
    optimizer = optax.MultiSteps(optax.sgd(STEP), accumulated)

    @jax.jit
    def step(params, opt_state):
        changes, opt_state = optimizer.update({"w": -np.ones(40, np.float32)}, opt_state)
        return optax.apply_updates(params, changes), opt_state

    async def scene():
        islands = defaults("a", algorithm=Diloco(momentum=0.0))
        trainer = islands.add("a")
        params, opt_state = await trainer.island.joined((trainer.params, optimizer.init(trainer.params)), {})
        for _ in range(125):
            params, opt_state = step(params, opt_state)
            params = trainer.island.exchange(params, (params, opt_state))
            await asyncio.sleep(0.1)
        return params["w"] - islands.first["w"]

    np.testing.assert_allclose(run(scene()), 125 // accumulated * STEP, rtol=0.02)


def test_the_clock_does_not_count_work_that_is_refused(caplog):
    async def scene():
        islands = Run("abc")
        await islands.begin("abc")
        await asyncio.sleep(50)
        islands["c"].update = lambda params: jax.tree.map(lambda x: x + 3.0, params)
        await asyncio.sleep(100)
        return islands

    islands = run(scene())
    counts = islands["a"].island.counts
    assert counts["a@1"] == islands["a"].steps
    assert 50 < counts["c@1"] < 75  # of 150
    assert islands["c"].island.status()["goodput"] == pytest.approx(45 * 0.75 / 150, abs=0.05)
    assert any(line.startswith("c: the model holds 0 %") and "outliers" in line for line in caplog.messages)
    assert not any(line.startswith(("a: the model", "b: the model")) for line in caplog.messages)


# Outliers


@pytest.mark.parametrize("share", [0.98, 0.3])
def test_a_site_that_joins_a_run_that_has_converged_is_no_outlier(share):
    async def scene():
        islands = defaults("ab")
        await islands.begin("a", a={"target": -1.0, "weight": 1 - share, "seconds": 0.1, "noise": 0.0})
        founder = islands["a"]
        await asyncio.sleep(20)
        assert slope(founder.params) == pytest.approx(-1, abs=1e-3)
        islands.add("b", target=1.0, weight=share, seconds=0.1, noise=0.0).start()
        await asyncio.sleep(20)
        return (await islands.finish())[0].params

    assert slope(run(scene())) == pytest.approx(2 * share - 1, abs=0.05)


@pytest.mark.parametrize(("names", "converged_seconds"), [("ab", 0), ("abcd", 0), ("ab", 12), ("abcd", 12)])
def test_a_site_with_something_new_for_a_pretrained_model_counts(names, converged_seconds):
    async def scene():
        islands = defaults(names)
        islands.first = {"w": np.ones(40, np.float32)}
        await islands.gather(names, **{name: {"target": 1.0, "seconds": 0.1, "noise": 1e-3} for name in names})
        for trainer in islands.trainers.values():
            trainer.start()
        await asyncio.sleep(converged_seconds)
        islands["b"].target = -1.0
        await asyncio.sleep(20 if converged_seconds else 15)  # a sudden change counts after two periods
        return (await islands.finish())[0].params

    assert slope(run(scene())) == pytest.approx(1 - 2 / len(names), abs=0.1)


def test_an_island_whose_user_raises_its_weight_is_no_outlier():
    async def scene():
        islands = Run("abc")
        await islands.begin("abc", c={"target": 1.0})
        await asyncio.sleep(40)
        islands["c"].island.weight = 98.0
        await asyncio.sleep(60)
        return (await islands.finish())[0].params

    assert slope(run(scene())) == pytest.approx(0.98, abs=0.05)


def test_sites_that_train_their_own_rows_of_one_table_are_no_outliers():
    async def scene():
        islands = defaults("abc", shapes={"w": (60, 4)})
        await islands.begin("abc", **{name: {"seconds": 0.1} for name in "abc"})
        for number, trainer in enumerate(islands.trainers.values()):
            rates = np.where(np.arange(60)[:, None] // 20 == number, 0.1, 1e-5).astype(np.float32)
            trainer.update = lambda params, rates=rates: {"w": params["w"] - rates * (params["w"] - 1)}
        await asyncio.sleep(30)
        return (await islands.finish())[0].params["w"]

    errors = np.abs(run(scene()) - 1)  # rows of two sites share their scales, so the largest varies with the roundings
    assert np.sqrt(np.mean(errors**2)) < 0.005
    assert errors.max() < 0.06


@pytest.mark.parametrize(
    ("added", "seconds"), [(0.5, 6.0), (0.3, 20.0), (3.0, 0.15), (1e9, 6.0), (np.nan, 6.0), (np.nan, 0.15)]
)
def test_an_island_that_has_gone_bad_stays_out_of_the_last_model(added, seconds):
    async def scene():
        islands = defaults("abc")
        await islands.begin("abc", **{name: {"target": 1.0, "seconds": 0.1} for name in "abc"})
        await asyncio.sleep(15)
        islands["c"].update = lambda params: {"w": params["w"] + np.float32(added)}
        await asyncio.sleep(seconds)
        return await islands.finish()

    for ending in run(scene()):
        assert np.sqrt(np.mean(np.square(ending.params["w"] - 1))) < 0.05


def test_an_island_that_was_bad_from_the_start_stays_out_too():
    async def scene():
        islands = defaults("abcd")
        await islands.begin(
            "abcd", **{name: {"target": 1e3 if name == "d" else 1.0, "seconds": 0.1} for name in "abcd"}
        )
        await asyncio.sleep(20)
        return await islands.finish()

    assert slope(run(scene())[0].params) == pytest.approx(1.0, abs=0.05)


def test_after_one_blow_up_an_island_is_reset_and_counts_again():
    async def scene():
        islands = Run("abc")
        await islands.begin("abc")
        await asyncio.sleep(50)
        islands["c"].params = jax.tree.map(lambda x: np.full_like(x, 1e30), islands["c"].params)
        await asyncio.sleep(4)
        assert np.abs(islands["c"].params["w"]).max() < 1
        await asyncio.sleep(12)
        counted = islands["c"].counted
        await asyncio.sleep(16)
        return islands["c"].counted - counted

    assert run(scene()) >= 14


# Checkpoints


async def stopped_one_after_the_other(islands, sites):
    await islands.begin("ab", **sites)
    await asyncio.sleep(15)
    checkpoints = {}
    for name in "ab":
        checkpoints[name] = islands[name].checkpoint()
        await islands[name].kill()
        await asyncio.sleep(0.15)
    return checkpoints


def test_after_all_have_stopped_the_run_goes_on_from_the_saved_outer_state():
    sites = {"a": {"target": 1.0, "weight": 94.0, "seconds": 0.1}, "b": {"target": -1.0, "weight": 6.0, "seconds": 0.1}}

    async def scene():
        islands = defaults("ab")
        checkpoints = await stopped_one_after_the_other(islands, sites)
        assert slope(checkpoints["b"][0]) < 0.4  # θ has drifted
        for name in "ab":
            islands.add(name, **sites[name]).resume(checkpoints[name])
        await asyncio.sleep(3)
        assert islands.count(updates.FETCHED) <= 2  # the segments in which b was ahead
        return (await islands.finish())[0].params

    assert slope(run(scene())) == pytest.approx(0.88, abs=0.05)


@pytest.mark.parametrize("every", [8, 5])
def test_the_outer_state_has_the_shapes_of_the_parameters_and_outlives_another_cut(every):
    async def scene():
        islands = Run("a", shapes={"w": (1400, 3), "b": (7,), "s": ()})
        await islands.begin("a")
        await asyncio.sleep(20)
        before = islands["a"].checkpoint()
        await islands["a"].kill()
        islands.algorithm = Diloco(every=every)
        await islands.add("a").join(before[1], outer_state=before[2])
        return before[2], islands["a"].island.outer_state()

    before, after = run(scene())
    assert before.slow["w"].shape == before.momentum["w"].shape == (1400, 3)
    assert np.abs(before.momentum["w"]).min() > 0
    jax.tree.map(np.testing.assert_array_equal, before[:2], after[:2])
    assert after.record["work"] == pytest.approx(before.record["work"])


def test_a_lone_island_that_resumes_goes_on_as_if_it_had_never_stopped():
    async def trained(stops_at):
        islands = Run("a", algorithm=Diloco(every=8, wire=None), shapes={"w": (16, 4)})
        await islands.gather("a", a={"noise": 0.0})
        for step in range(40):
            if step == stops_at:
                checkpoint = islands["a"].checkpoint()
                islands["a"].island.kill()
                trainer = islands.add("a", noise=0.0)
                trainer.params.update(checkpoint[0])
                await trainer.join(checkpoint[1], outer_state=checkpoint[2])
            await islands["a"].step()
            await asyncio.sleep(1.0)
        return islands["a"].island.outer_state().slow["w"]

    # Only the two segments that were under way take their outer step later.
    differs = np.abs(run(trained(stops_at=21)) - run(trained(stops_at=None))).reshape(8, -1).max(1) > 1e-6
    assert differs.sum() == 2


def test_checkpoints_without_an_outer_state_are_merged_by_weight(caplog):
    async def scene():
        islands = Run("ab")
        for name, value, count, weight in ("a", -4.0, 1000.0, 3.0), ("b", 4.0, 1100.0, 1.0):
            islands.first = jax.tree.map(lambda x, value=value: np.full_like(x, value), islands.first)
            trainer = islands.add(name, weight=weight)
            trainer.update = lambda params: params
            trainer.start({"a@0": 500.0, "b@0": 500.0, f"{name}@0": count})
        await asyncio.sleep(80)
        assert await islands.agrees()
        return islands["a"].params["w"]

    np.testing.assert_allclose(run(scene()), -2.0, atol=0.1)
    assert any("resumes without an `outer_state`" in line for line in caplog.messages)


@pytest.mark.parametrize(
    ("outer_state", "message"),
    [
        ({"slow": 1}, "must be an `islands.OuterState`"),
        (OuterState({"w": np.zeros(3)}, {}, {}), "must have the shapes"),
    ],
)
def test_another_outer_state_is_refused(outer_state, message):
    async def scene():
        await Run("a").add("a").join({}, outer_state=outer_state)

    with pytest.raises(ValueError, match=message):
        run(scene())


def test_an_island_that_has_missed_the_last_means_ends_with_the_same_outer_state():
    async def scene():
        islands = Run("ab", patience=60.0)
        await islands.begin("ab")
        await asyncio.sleep(20)
        for trainer in islands.trainers.values():
            await trainer.stop()
        await asyncio.sleep(3)
        schedule = islands["b"].island._exchange._schedule
        schedule.under_way = frozenset(range(8))  # as on a slow link: these segments miss their ticks
        for _ in range(5):
            await islands["a"].step()
            await asyncio.sleep(5)
        schedule.under_way = frozenset()
        began = asyncio.get_running_loop().time()
        await islands.finish()
        assert asyncio.get_running_loop().time() < began + 20  # of virtual time: nobody has waited for `within`
        return [trainer.island.outer_state() for trainer in islands.trainers.values()]

    first, second = run(scene())
    jax.tree.map(np.testing.assert_array_equal, first[:2], second[:2])


def test_an_island_that_ends_early_does_not_undo_the_work_of_those_that_train_on():
    async def scene():
        islands = with_tables("ab", algorithm=Diloco(every=8, delay=1))
        await islands.begin("ab")
        for trainer in islands.trainers.values():
            moving_its_table(trainer)
        await asyncio.sleep(30)
        await islands["a"].stop()
        early = asyncio.create_task(islands["a"].island.finished(islands["a"].params))
        await asyncio.sleep(50)
        await islands["b"].stop()
        await islands["b"].island.finished(islands["b"].params)
        return steps_in(islands, (await early).params, 0.5)["b"] / islands["b"].steps

    assert run(scene()) == pytest.approx(7 / 8, abs=0.07)
