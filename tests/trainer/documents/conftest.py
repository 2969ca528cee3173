import os

import pytest

from crossover_jax.trainer.huggingface import tokenizer
from tests.trainer.documents import tokenizer_cases


@pytest.fixture(autouse=True)
def cache_folder(tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("cache")
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", os.fspath(folder))
    return folder


@pytest.fixture(scope="session")
def tiny(tmp_path_factory):
    """The tiny tokenizers by name."""
    root = tmp_path_factory.mktemp("tokenizers")
    return {name: tokenizer.load(tokenizer_cases.write(name, root / name)) for name in tokenizer_cases.FOLDERS}
