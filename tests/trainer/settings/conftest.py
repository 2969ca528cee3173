import pytest

from tests.trainer.settings.resolving import write_inputs


@pytest.fixture(autouse=True)
def among_inputs(tmp_path, monkeypatch):
    write_inputs(tmp_path)
    monkeypatch.chdir(tmp_path)
