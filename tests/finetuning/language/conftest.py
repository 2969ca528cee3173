from tests.trainer.planning.conftest import own_cache  # noqa: F401  # a fixture
