import os
import pathlib

import pytest

from crossover_jax.trainer import data
from crossover_jax.trainer.checkpoints import omissions
from crossover_jax.trainer.data import builders
from crossover_jax.trainer.reporting import curves
from tests.needs import skip_or_fail_in_ci
from tests.trainer import made_up
from tests.trainer.gcs import bucket, gcs  # noqa: F401  # fixtures
from tests.trainer.run.set_ups import share_set_ups

DRAW_CURVES = curves.draw_curves  # taken here, since other folders' copies of the fixture below may patch it first


@pytest.fixture(scope="session", autouse=True)
def draw_curves():
    """Turn off drawing curves.png, which takes a third of a small run, and yield the real function."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(curves, "draw_curves", lambda rows, path, *_: path.touch())
        yield DRAW_CURVES


@pytest.fixture(autouse=True)
def _restore_limit_of_large_checkpoints():
    """Undo what `large.py`, the task of some stored runs, sets when it is imported."""
    limit = omissions.LARGE
    yield
    omissions.LARGE = limit


@pytest.fixture
def pictures(draw_curves, monkeypatch):
    """Turn drawing curves.png back on for one test."""
    monkeypatch.setattr(curves, "draw_curves", draw_curves)


@pytest.fixture(scope="module")
def jobs():
    """Return the cache of programs and tasks that the runs of one test file share."""
    return {}


@pytest.fixture
def shared_set_ups(jobs):
    with share_set_ups(jobs):
        yield


@pytest.fixture(scope="session")
def data_dir(tmp_path_factory):
    """Prepare synthetic images as fashion_mnist, once for all pytest-xdist processes, under a lock."""
    root = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        root = root.parent
    made_up.prepare(root / "tfds", scratch=tmp_path_factory.mktemp("idx"))
    return root / "tfds"


@pytest.fixture(scope="session")
def real_data_dir(request, tmp_path_factory):
    """Provide the real Fashion-MNIST, for tests of its counts, its constants or an accuracy on it.

    It is fetched once into pytest's cache, or into the folder that $CROSSOVER_JAX_TEST_DATA names.
    """
    if "CROSSOVER_JAX_TEST_DATA" in os.environ:
        root = pathlib.Path(os.environ["CROSSOVER_JAX_TEST_DATA"])
    elif hasattr(request.config, "cache"):
        root = request.config.cache.mkdir("tfds")
    else:  # -p no:cacheprovider
        root = tmp_path_factory.mktemp("real")
    try:
        builders.prepare("fashion_mnist", data_dir=root)
    except data.DataMissing as error:
        skip_or_fail_in_ci(f"the real Fashion-MNIST cannot be fetched: {error}")
    return root
