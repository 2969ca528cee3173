"""Without the extension's folder, skips those of the core's tests that have the marker `finetuning`."""

import pathlib

import pytest

IS_MISSING = not (pathlib.Path(__file__).parents[1] / "crossover_jax" / "finetuning" / "__init__.py").exists()


def pytest_runtest_setup(item):
    if IS_MISSING and item.get_closest_marker("finetuning"):
        pytest.skip("needs crossover_jax/finetuning")
