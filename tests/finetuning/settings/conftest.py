from tests.trainer.settings.conftest import among_inputs  # noqa: F401  # a fixture
