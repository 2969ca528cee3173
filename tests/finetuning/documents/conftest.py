import pytest

from crossover_jax.finetuning.huggingface import tokenizer
from tests.finetuning.documents import tokenizer_cases
from tests.trainer.data.conftest import cache_folder  # noqa: F401  # a fixture


@pytest.fixture(scope="session")
def tiny(tmp_path_factory):
    """The tiny tokenizers by name."""
    root = tmp_path_factory.mktemp("tokenizers")
    return {name: tokenizer.load(tokenizer_cases.write(name, root / name)) for name in tokenizer_cases.FOLDERS}
