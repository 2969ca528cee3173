"""Keeps TFDS from importing the modules that a data set's metadata name."""

import contextlib
from collections.abc import Iterator
from typing import Any

from tensorflow_datasets.core.features.feature import FeatureConnector

from crossover_jax.trainer.processes import changes


@contextlib.contextmanager
def without_imports() -> Iterator[None]:
    """Raise `ValueError` in the block for a feature whose class is neither of TFDS nor imported already."""
    find_class = FeatureConnector.cls_from_name

    def find_known_class(name: str) -> Any:
        if not name.startswith("tensorflow_datasets.") and name not in FeatureConnector._registered_features:
            raise ValueError(
                f"a prepared data set must have only features of TFDS itself, got {name}, which would import a "
                "module: read the data in a task of your own."
            )
        return find_class(name)

    with changes.attribute(FeatureConnector, "cls_from_name", staticmethod(find_known_class)):
        yield
