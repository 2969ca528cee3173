"""Sites of unequal data, speeds and hours on least squares, in virtual time. The oracle is the pooled optimum."""

import functools
import math

import pytest

from crossover_jax import trainer, whole
from crossover_jax.islands.membership.census import Entry
from crossover_jax.islands.simulated import Network, SimulatedIsland
from crossover_jax.islands.trainer import objective
from crossover_jax.islands.trainer.program import make_island_program
from crossover_jax.trainer.settings.optimizer import without_unread
from crossover_jax.trainer.settings.request import make_request
from experiments.islands.virtual_sites import Site, train
from tests.trainer.slopes import make_slope_task

slow = functools.partial(pytest.param, marks=pytest.mark.slow)


@functools.cache
def program(count, slope, optimizer="sgd", *, terms=None, batch=64, islands=2, **keys):
    keys |= {"schedule.learning_rate": 0.01 if optimizer == "sgd" else 0.04, "batch_size": islands * batch}
    task = make_slope_task(count, slope, terms)
    config = trainer.load_config(task=task, optimizer=optimizer, num_workers=islands, epochs=1.0, **keys)
    return make_island_program(without_unread(make_request(config)), run_batch_size=128)


def slope_of(sites, **keys):
    results = train(sites, Network(latency=0.005), cut=whole(), **keys)
    return float(results["b"].state.params["slope"][0, 0]), results


@pytest.mark.parametrize("optimizer", ["sgd", slow("adamw"), slow("gossip_adamw")])
@pytest.mark.parametrize(
    ("seconds", "order"), [((0.8, 0.1), "ba"), ((0.1, 0.8), "ab"), slow((0.8, 0.1), "ab"), slow((0.1, 0.8), "ba")]
)
def test_every_example_counts_alike_whatever_the_speeds_and_whoever_founds(optimizer, seconds, order):
    sites = {"a": Site(program(10_000, 1, optimizer), seconds[0]), "b": Site(program(100, -1, optimizer), seconds[1])}
    slope, results = slope_of({name: sites[name] for name in order})
    assert slope == pytest.approx(99 / 101, abs=0.02)
    assert results["a"].epochs == pytest.approx(1, abs=0.02)
    assert results["b"].share == pytest.approx(1 / 101)


@pytest.mark.parametrize("optimizer", [slow("sgd"), "adamw", slow("gossip_adamw")])
def test_three_sites_end_at_the_mean_of_their_optima_not_at_the_median(optimizer):
    given = {"c": (1000, 0, 0.1), "a": (10_000, 1, 0.8), "b": (3000, -1, 0.2)}
    sites = {name: Site(program(n, slope, optimizer, islands=3), step) for name, (n, slope, step) in given.items()}
    assert slope_of(sites)[0] == pytest.approx(0.5, abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("both", "small", "weight", "share"),
    [
        ({"weighting": "equal"}, {}, 1, 1 / 2),
        ({"weighting": "equal"}, {}, 3, 3 / 4),
        ({"weighting": "speed"}, {}, 1, 2 / 3),
        ({}, {"terms": 4}, 1, 1 / 2),
        ({}, {"batch": 16}, 1, 1 / 5),
        ({"clip_norm": 1.0}, {}, 1, 1 / 5),
    ],
    ids=["equal", "own weights", "speed", "tokens", "own batch", "clipping"],
)
def test_other_objectives(both, small, weight, share):
    sites = {"a": Site(program(12_000, 1, **both), 0.4), "b": Site(program(3000, -1, **both, **small), 0.2, weight)}
    slope, results = slope_of(sites)
    assert slope == pytest.approx(1 - 2 * share, abs=0.07)
    assert results["b"].share == pytest.approx(share, abs=0.02)


@pytest.mark.parametrize("seconds", [(0.1, 0.1), (0.1, 0.3)])
def test_each_island_trains_at_most_one_step_beyond_the_end(seconds):
    """Each trains on until it hears of the other's last steps. In real time that would depend on the machine's load."""
    _, results = slope_of({name: Site(program(60 * 64, 1), step) for name, step in zip("ab", seconds, strict=True)})
    assert 60 <= results["a"].steps + results["b"].steps <= 62


@pytest.mark.parametrize(
    ("optimizer", "seconds"), [("sgd", 4.0), slow("adamw", 4.0), slow("sgd", 3.0), slow("adamw", 0.4)]
)
def test_a_slow_site_with_a_hundredth_of_the_data_has_a_hundredth_of_the_last_mean(optimizer, seconds, monkeypatch):
    weights, finished = {}, SimulatedIsland.finished

    def watched(island, params):
        weights[island.name] = island.weight
        return finished(island, params)

    monkeypatch.setattr(SimulatedIsland, "finished", watched)
    sites = {"a": Site(program(20_000, 1, optimizer), 0.05), "b": Site(program(200, -1, optimizer), seconds)}
    assert slope_of(sites)[0] == pytest.approx(99 / 101, abs=0.02)
    assert weights["b"] / weights["a"] == pytest.approx(0.01, rel=0.1)


def test_a_small_site_waits_for_a_large_one_that_comes_late_and_goes_away():
    sites = {"b": Site(program(100, -1), 0.1), "a": Site(program(10_000, 1), 0.4, starts_at=60, away=(80, 200))}
    slope, results = slope_of(sites)
    assert slope == pytest.approx(99 / 101, abs=0.02)
    assert results["a"].epochs == pytest.approx(1, abs=0.03)
    said = "\n".join(results["b"].lines)
    assert "for 1 of the 2 islands" in said
    assert "for a, whose data the run still needs" in said
    assert "WARNING" not in said


def test_a_site_that_stays_away_is_given_up_with_a_warning_and_nobody_takes_its_part():
    sites = {"a": Site(program(10_000, 1), 0.4, away=(10, math.inf)), "b": Site(program(100, -1), 0.1)}
    _, results = slope_of(sites, wait=30.0)
    assert results["b"].lines[-1].startswith("WARNING: going on without the rest of the data of a")
    assert results["b"].steps < results["a"].steps + 15
    assert 40 < results["b"].seconds < 50


@pytest.mark.parametrize("key", objective.BOUNDS)
def test_a_peer_whose_figures_are_out_of_bounds_is_left_out_of_the_plan(key):
    good = dict.fromkeys(objective.BOUNDS, 1)
    low, high = objective.BOUNDS[key]
    told = {"a": good, "b": good | {key: low - 1}, "c": good | {key: 2 * high}, "d": {key: 1}}
    assert objective.parse_members({name: Entry("x", figures, 0) for name, figures in told.items()}).keys() == {"a"}
