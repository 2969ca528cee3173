"""Outer steps, and a period of steps as one program, run by `train`."""

import jax
import numpy as np
import pytest

from crossover_jax.trainer import train
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.exchange_bytes import wire_bytes_per_step
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.settings.checks import check_settings
from tests.trainer.helpers import override_config, small_config

PERIOD = 2
OUTER = {"algorithm": "outer", "outer__every": PERIOD, "steps": 4 * PERIOD}


@pytest.fixture
def config(data_dir):
    return override_config(small_config(data_dir), **OUTER)


def values(rows):
    """The values of a row that do not depend on time."""
    return [{k: v for k, v in row.items() if "second" not in k} for row in rows]


def test_a_run_by_periods_is_the_run_by_single_steps(config, tmp_path):
    """Rows at the ends of periods are equal, and so is the state: schedule, data and outer steps agree."""
    config = override_config(config, outer__overlap=True, simulate="no", log_every=PERIOD)
    devices = jax.devices()[:8]
    singly, by_periods = (
        train.train(override_config(config, period=period), tmp_path / str(period), devices=devices)
        for period in (1, PERIOD)
    )
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), singly[0], by_periods[0])
    for a, b in zip(values(singly[1]), values(by_periods[1]), strict=True):
        assert a.keys() == b.keys()
        assert a == pytest.approx(b, rel=1e-3, abs=1e-4)


@pytest.mark.slow
def test_a_run_by_periods_goes_on_where_it_was_killed(config, tmp_path):
    config = override_config(config, period=PERIOD, log_every=PERIOD, checkpoint__every=PERIOD)
    whole, rows = train.train(config, tmp_path / "whole")

    def kill_in_the_third(step):
        if step.number == 3 * PERIOD:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train.train(config, tmp_path / "parts", on_step=kill_in_the_third)
    with pytest.raises(ValueError, match=r"`config\.period` must divide the 4 steps that the run in `workdir` has"):
        train.train(override_config(config, period=8), tmp_path / "parts", resume=train.Resume(allow=["period"]))
    resumed, resumed_rows = train.train(config, tmp_path / "parts")
    jax.tree.map(np.testing.assert_array_equal, resumed, whole)
    assert values(resumed_rows) == values(rows)


@pytest.mark.parametrize(
    ("keys", "models"),
    [
        ({"outer.mix": "average"}, 2 * 7 / 8 / 4),
        ({}, 1 / 4),
        ({"outer.wire": "int8", "outer.rounds": 3}, 3 * 65 / 256 / 4),
        ({"outer.stream": True}, 1 / 4),
        ({"outer.wire": "int4"}, 33 / 256 / 4),
    ],
)
def test_what_an_outer_algorithm_sends_per_step(config, keys, models):
    config = override_config(config, outer__every=4, **{key.replace(".", "__"): value for key, value in keys.items()})
    check_settings(config)
    params = {"kernel": jax.ShapeDtypeStruct((512, 1024), np.float32)}
    algorithm = make_algorithm(config, make_optimizer(config, 8), params)
    assert wire_bytes_per_step(algorithm, params, config) == pytest.approx(
        models * 4 * 512 * 1024, rel=0.02
    )  # segments of whole 1024s


def test_a_renewal_between_two_exchanges_is_counted(config):
    """The renewal comes after step 50, the exchanges after every fourth step."""
    keys = {"crossover__local_steps": 4, "crossover__renew_every": 50, "outer__every": 16}
    config = override_config(config, algorithm="crossover", **keys)
    params = {"kernel": jax.ShapeDtypeStruct((512, 1024), np.float32)}
    algorithm = make_algorithm(config, make_optimizer(config, 8), params)
    model = 4 * 512 * 1024
    expected = (12.5 * model + 2 * 7 / 8 * model) / 50
    assert wire_bytes_per_step(algorithm, params, config) == pytest.approx(expected, rel=0.02)


def test_renewals_are_counted_over_whole_periods_of_theirs(config):
    config = override_config(config, algorithm="crossover", crossover__renew_every=5, outer__every=16)
    params = {"kernel": jax.ShapeDtypeStruct((512, 1024), np.float32)}
    algorithm = make_algorithm(config, make_optimizer(config, 8), params)
    expected = (1 + 2 * 7 / 8 / 5) * 4 * 512 * 1024
    assert wire_bytes_per_step(algorithm, params, config) == pytest.approx(expected, rel=0.02)


MISTAKES = {
    "`config.steps` must be a multiple of `config.period` = 3, got 8": {"period": 3},
    "`config.outer.wire` must stay at its default where `config.outer.mix` is 'average'": {
        "outer__mix": "average",
        "outer__wire": "int8",
    },
    "`config.outer.rounds` must be 1 with `config.outer.stream`, got 3": {"outer__stream": True, "outer__rounds": 3},
    "`config.outer.mix` must be one of crossover, average, got 'mean'": {"outer__mix": "mean"},
    "`config.period` must be at least 1, got 0": {"period": 0},
}


@pytest.mark.parametrize("message", MISTAKES)
def test_what_does_not_fit_is_one_sentence(config, tmp_path, message):
    with pytest.raises(ValueError, match=message):
        train.train(override_config(config, **MISTAKES[message]), tmp_path)
