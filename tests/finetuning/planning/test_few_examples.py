"""The warning of too few documents."""

import re

import pytest

from crossover_jax.trainer.settings import fitting
from tests.finetuning.planning.test_fitting import with_documents  # noqa: F401  # a fixture
from tests.trainer.planning.test_few_examples import (
    ADVICE,
    cluster_of,
)
from tests.trainer.planning.test_fitting import unfitted


@pytest.mark.parametrize(("num_devices", "epochs"), [(64, 5), (256, 17)])
def test_a_thousand_chats_are_too_few_for_the_launch_files_devices(num_devices, epochs, with_documents, capsys):
    keys = with_documents([60] * 1050) | {"simulate": "no"}  # one row each, of which 5 % are held out

    def fitted_epochs(count):
        return fitting.fit_to_text(unfitted(cluster_of(count), **keys), cluster_of(count)).epochs

    assert fitted_epochs(num_devices) == epochs
    [(given, part, advised)] = re.findall(ADVICE, capsys.readouterr().out)
    assert (int(given), part) == (num_devices, "device")
    assert fitted_epochs(int(advised)) <= 3
    assert "WARNING" not in capsys.readouterr().out
    assert fitted_epochs(2 * int(advised)) > 3
