"""What a run of `train` makes of the keys of islands."""

import pytest

from crossover_jax import trainer
from crossover_jax._base.extensions import INSTALLED
from crossover_jax.trainer.configs.keys import KEYS, Plan
from crossover_jax.trainer.configs.section import list_keys
from tests.trainer.settings.conftest import among_inputs  # noqa: F401  # a fixture
from tests.trainer.settings.resolving import parse_command, resolve_for_hosts
from tests.trainer.settings.test_effects import TASK, assert_named_without_effect, report


def test_a_mesh_checks_the_keys_of_islands_too():
    with pytest.raises(ValueError, match=r"`config\.weighting` must be one of"):
        resolve_for_hosts(parse_command("--config.weighting=nonsense"))


def test_a_mesh_says_that_they_have_no_effect(capsys):
    report(trainer.load_config(**TASK, weighting="equal"))
    assert_named_without_effect(["weighting"], capsys)


def test_the_table_names_exactly_the_keys_that_the_plan_does_not_declare():
    added = KEYS.keys() - {key.name for key in list_keys(Plan)}
    assert added == {name for extension in INSTALLED for name in extension.key_names}
    assert added >= {"fitted", "weighting", "diloco.offload"}
