from tests.trainer.conftest import (  # noqa: F401  # fixtures
    _restore_limit_of_large_checkpoints,
    bucket,
    data_dir,
    draw_curves,
    gcs,
    jobs,
    pictures,
    real_data_dir,
    shared_set_ups,
)
