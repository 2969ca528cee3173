"""Which settings an island takes, refuses or ignores."""

import pathlib

import pytest

from crossover_jax import trainer
from crossover_jax.islands.trainer.planning.resolve import report_settings
from crossover_jax.islands.trainer.program import check_island_settings
from tests.islands.trainer.resolving import settle
from tests.trainer.core.test_any_optimizer import (
    config_with,
    in_a_new_folder,  # noqa: F401  # a fixture
)
from tests.trainer.settings.test_effects import FOUR_HOSTS, TASK, assert_named_without_effect
from tests.trainer.settings.test_recorded import check_case, select_cases


def test_an_island_refuses_an_optimizer_s_file_without_running_it():
    pathlib.Path("mine.py").write_text("open('ran', 'w')")
    with pytest.raises(ValueError, match="one that an island can run alone"):
        check_island_settings(config_with(optimizer="mine.py:make"))
    assert not pathlib.Path("ran").exists()


@pytest.mark.parametrize("keys", [{}, {"task": "mine.py"}])
def test_islands_refuse_a_partition(keys):
    with pytest.raises(ValueError, match=r"`config\.dataset\.partition` must be 'iid' for islands"):
        check_island_settings(trainer.load_config(**keys, **{"dataset.partition": "by_label"}))


def test_exactly_the_settings_without_effect_are_named(capsys):
    keys, unread = TASK | {"weighting": "equal", "adamw.b1": 0.5}, {"eval_workers": False, "relative": True}
    config, task, _ = settle(trainer.load_config(**keys, **unread), FOUR_HOSTS)
    report_settings(config, task, task.init(None), num_steps=5)
    assert_named_without_effect(unread, capsys)


@pytest.mark.parametrize("case", select_cases(of_islands=True))
def test_a_command_resolves_as_in_version_0_9(case, tmp_path, monkeypatch):
    check_case(case, tmp_path, monkeypatch, settle)
