"""Data sets in a bucket, copied once to this host's disk (`files/cache.py`)."""

import os
import pathlib

from crossover_jax.trainer.data.sources import RAW_FILES
from crossover_jax.trainer.files.cache import (  # noqa: F401  # for callers
    VARIABLE,
    Object,
    cached_path,
    download,
    ensure_local,
    folder,
    list_objects,
    progress,
    staging,
    upload,
)
from crossover_jax.trainer.files.writers import build_once, file_lock  # noqa: F401  # for callers


def raw_folder(name: str, manual_dir: str | os.PathLike | None) -> pathlib.Path | None:
    """Return a local folder with a data set's raw files, copying them if `manual_dir` is in a bucket."""
    if manual_dir is None:
        return None
    return ensure_local("manual_dir", manual_dir, [file + suffix for file in RAW_FILES[name] for suffix in ("", ".gz")])
