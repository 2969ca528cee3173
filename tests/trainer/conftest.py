import os

import pytest

from crossover_jax.trainer import data
from crossover_jax.trainer.data import builders


@pytest.fixture(scope="session")
def data_dir(tmp_path_factory):
    """Fashion-MNIST, prepared once for all pytest-xdist processes, because `prepare` takes a lock."""
    root = tmp_path_factory.getbasetemp()
    root = (root.parent if "PYTEST_XDIST_WORKER" in os.environ else root) / "tfds"
    try:
        builders.prepare("fashion_mnist", data_dir=root)
    except data.DataMissing as error:
        pytest.skip(f"Fashion-MNIST is not to be had on this machine: {error}")
    return root
