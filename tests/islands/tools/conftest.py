from tests.trainer.conftest import data_dir, draw_curves  # noqa: F401  # fixtures
