"""The extension's modules have their documented names in `crossover_jax.trainer`."""

import importlib

import pytest

from crossover_jax.trainer.added_modules import MODULES


@pytest.mark.parametrize("name", MODULES)
def test_both_names_give_the_same_module(name):
    module = importlib.import_module(name)
    assert module is importlib.import_module(MODULES[name])
    assert module.__spec__.name == MODULES[name]
    package, _, last = name.rpartition(".")
    assert getattr(importlib.import_module(package), last) is module
