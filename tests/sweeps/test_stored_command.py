"""`train` knows a sweep's folder."""

import os
import pathlib

import pytest

from tests.trainer.run.test_stored_command import (
    _beside_a_copy,  # noqa: F401  # a fixture
    stored,  # noqa: F401  # a fixture
)
from tests.trainer.settings.resolving import parse_command


def test_the_workdir_alone_starts_no_model_in_a_sweep():
    os.mkdir("sweep")
    pathlib.Path("sweep/sweep.json").touch()
    with pytest.raises(SystemExit, match="`--workdir` alone must name a run"):
        parse_command("--workdir=sweep")
