"""Whatever happens to unlike sites, the run ends with the right model or says which site fell short.

`CROSSOVER_JAX_HISTORIES=1000` plays so many, beside those that once failed.
"""

import os

import pytest

from tests.islands.trainer.histories import Fault, History, Play, Site, draw, draw_with_ends, failures

DEFAULTS = {"steps": 250, "settings": (("schedule.learning_rate", 0.02),)}  # AdamW, and a period of 20
ONCE_FAILED = [65, 88, 159, 184, 187, 350, 372, 390, 403, 460, 569, 597, 601, 608, 626, 721, 739, 927]
SEEDS = range(int(os.environ.get("CROSSOVER_JAX_HISTORIES", "3")))


@pytest.mark.parametrize("seed", ONCE_FAILED)
def test_the_model_is_right_and_its_work_is_reported(seed):
    assert failures(Play(draw(seed))) == [], draw(seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_also_with_new_sites_early_ends_and_late_means(seed):
    assert failures(Play(draw_with_ends(seed))) == [], draw_with_ends(seed)


def test_all_sites_end_by_saying_whose_changes_were_refused():
    sites = {"a": Site(4000, 1.0), "b": Site(1000, 1.0, breaks=(0.5, 10.0))}
    for result in Play(History(sites, optimizer="sgd")).results.values():
        assert "favours the other sites. Its changes were refused as outliers" in result.lines[-1]


def test_the_only_reachable_island_restarts_twice_while_the_others_pause():
    sites = {
        "a": Site(160, -1.0, 0.5, pauses=((0.1, 4.0), (0.82, 12.0))),
        "b": Site(1000, 1.0, 0.25, listens=False, pauses=((0.29, 20.0), (0.77, 20.0))),
        "c": Site(160, 1.0, 0.5, listens=False, pauses=((0.63, 12.0),)),
    }
    faults = Fault("kill", "abc", 0.04, 10.0), Fault("kill", "a", 0.52, 30.0)
    assert failures(Play(History(sites, faults, "sgd", rate=1024.0, round_trip=0.15, seed=53, steps=198))) == []


@pytest.mark.parametrize("at", [0.6, 0.95])
def test_a_small_site_does_not_take_the_model_while_a_large_one_evaluates(at):
    sites = {"a": Site(8000, 1.0, 0.1, pauses=((at, 10.0),)), "b": Site(160, -1.0, 0.1)}
    assert Play(History(sites, **DEFAULTS)).results["a"].slope == pytest.approx(0.96, abs=0.06)


def test_a_site_with_few_rows_is_no_outlier_under_plain_gradient_steps():
    sites = {"a": Site(4000, 1.0, 0.1), "b": Site(160, -1.0, 0.1)}
    settings = ("schedule.learning_rate", 0.5), ("sgd.momentum", 0.0)
    result = Play(History(sites, optimizer="sgd", steps=250, settings=settings)).results["b"]
    assert result.status["resets"] == 0
    assert result.slope == pytest.approx(0.923, abs=0.02)


def test_a_site_whose_data_the_run_ends_without_is_named():
    sites = {"a": Site(4000, 1.0), "b": Site(4000, -1.0)}
    play = Play(History(sites, (Fault("kill", "b", 0.3, 500.0),)))
    assert "without the rest of the data of b" in play.shortfalls["a"]
    lines = play.results["a"].lines
    assert any(line.startswith("WARNING: site b has fallen short lately") and "absent" in line for line in lines)
    assert "WARNING: site b has fallen short in this run" in lines[-1]
