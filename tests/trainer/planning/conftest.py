import pytest


@pytest.fixture(autouse=True, scope="module")
def own_cache(tmp_path_factory):
    """Tokenized text stays out of the user's cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path_factory.mktemp("cache")))
        yield
