from tests.trainer.conftest import data_dir, draw_curves, pictures, real_data_dir  # noqa: F401  # fixtures
