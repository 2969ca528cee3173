from tests.trainer.conftest import data_dir  # noqa: F401  # a fixture
