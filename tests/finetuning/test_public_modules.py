"""The extension's public modules have only their documented names in `crossover_jax.trainer`."""

import importlib
import pathlib
import re

import pytest

from crossover_jax import finetuning

FOLDER = pathlib.Path(finetuning.__file__).parent


@pytest.mark.parametrize(
    ("name", "function"),
    [
        ("tasks.images", "classify"),
        ("tasks.language", "next_token_loss"),
        ("configs.finetune", "get_config"),
        ("configs.images", "get_config"),
    ],
)
def test_a_documented_module_defines_its_function(name, function):
    module = importlib.import_module(f"crossover_jax.trainer.{name}")
    assert getattr(module, function).__module__ == module.__name__ == f"crossover_jax.trainer.{name}"
    assert pathlib.Path(module.__file__).is_relative_to(FOLDER)


def test_nothing_loads_a_second_copy_by_the_folder_s_name():
    for path in FOLDER.rglob("*.py"):
        assert not re.search(r"finetuning(\.| import )(public|configs)", path.read_text()), path
