from tests.trainer.documents.conftest import cache_folder, tiny  # noqa: F401
