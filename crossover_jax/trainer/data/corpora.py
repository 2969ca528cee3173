"""Extracts natural-language corpora from Debian packages, as plain-text files for the data set "text".

The text stays on the machine that prepares it. Each corpus and its licence:

gcide   the GNU Collaborative International Dictionary of English, GPL-2 or later; 40 MB in dict-gcide 0.48.5
"""

import gzip
import pathlib
import zlib

from crossover_jax.trainer.data import cache, sources
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.writers import keep_first, unfinished

CORPORA = ("gcide",)


def prepare_text(name: str, *, data_dir: str | pathlib.Path, manual_dir: str | pathlib.Path | None = None) -> RunPath:
    """Unpack corpus `name` to `data_dir`/NAME.txt unless it is there, and return that path.

    The raw file comes from `manual_dir`, from where Debian's package installs it, or from the package itself, without
    root. Another release of the package contains another text, which changes the digest of a run's data. Raises
    `DataMissing` with the commands to type if it cannot be obtained, and `ValueError` for an unknown name or a corrupt
    file. An interrupted preparation leaves no file of that name.
    """
    if name not in CORPORA:
        raise ValueError(f"`name` must be one of {', '.join(CORPORA)}, got {name!r}.")
    target = run_path("data_dir", data_dir)
    if not is_bucket(target):
        return _prepare_on_disk(name, pathlib.Path(target), target, manual_dir)
    url = target / f"{name}.txt"
    if not cache.list_objects(url):
        with cache.staging(target, name) as staging:
            cache.upload([_prepare_on_disk(name, staging, target, manual_dir)], target)
    return url


def _prepare_on_disk(
    name: str, data_dir: pathlib.Path, destination: RunPath, manual_dir: str | pathlib.Path | None
) -> pathlib.Path:
    path = data_dir / f"{name}.txt"
    if path.exists():
        return path
    with sources.writing(name, data_dir), unfinished(data_dir) as scratch:
        scratch.mkdir()
        (packed,) = sources.raw_files(name, str(destination), cache.raw_folder(name, manual_dir), scratch)
        (scratch / path.name).write_bytes(_decompress(packed))
        keep_first(scratch / path.name, path)
    return path


def _decompress(path: pathlib.Path) -> bytes:
    """Decompress a gzip or dictzip file, whose own checksum detects damage."""
    try:
        return gzip.decompress(path.read_bytes())
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise ValueError(f"{path} must be a whole gzip file, got {error}: delete it and fetch it again.") from None
