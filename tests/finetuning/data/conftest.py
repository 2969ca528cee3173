from tests.finetuning.documents.conftest import cache_folder, tiny  # noqa: F401  # pytest finds fixtures by name
