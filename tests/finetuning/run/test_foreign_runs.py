"""`generate` on a run that another user has made."""

import pytest

from crossover_jax.finetuning import generate
from tests.trainer.run.test_foreign_runs import (
    _own_imports,  # noqa: F401  # a fixture
    moved_run,
)


def test_generate_does_not_import_the_task_of_a_moved_run(tmp_path, monkeypatch, capsys):
    moved_run(tmp_path, monkeypatch)
    capsys.readouterr()
    with pytest.raises(ValueError, match="which is another run"):
        generate.load("model")
    assert "RUNS" not in "".join(capsys.readouterr())
