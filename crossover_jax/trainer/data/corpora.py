"""Natural-language corpora as plain-text files for the data set "text", extracted from Debian packages.

The text stays on the machine that prepares it. Each corpus and its licence:

gcide   the GNU Collaborative International Dictionary of English, GPL-2 or later; 40 MB in dict-gcide 0.48.5
"""

import gzip
import os
import pathlib
import tempfile
import zlib

from crossover_jax.trainer.data import sources
from crossover_jax.trainer.files.paths import local_path

CORPORA = ("gcide",)


def prepare_text(
    name: str, *, data_dir: str | pathlib.Path, manual_dir: str | pathlib.Path | None = None
) -> pathlib.Path:
    """The file `data_dir`/NAME.txt of corpus `name`. Unpacks the corpus first if the file is missing.

    The raw file comes from `manual_dir`, from where Debian's package installs it, or from the package itself, without
    root. Another release of the package contains another text, which changes the digest of a run's data. Raises
    `DataMissing` with the commands to type if it cannot be obtained, and `ValueError` for an unknown name or a corrupt
    file. An interrupted preparation leaves no file of that name.
    """
    if name not in CORPORA:
        raise ValueError(f"`name` must be one of {', '.join(CORPORA)}, got {name!r}.")
    data_dir = local_path("data_dir", data_dir)
    path = data_dir / f"{name}.txt"
    if path.exists():
        return path
    # The temporary folder is hidden, so that patterns do not match it.
    with sources.writing(name, data_dir), tempfile.TemporaryDirectory(dir=data_dir, prefix=".") as scratch:
        (packed,) = sources.raw_files(name, data_dir, manual_dir, pathlib.Path(scratch))
        unfinished = pathlib.Path(scratch) / path.name
        unfinished.write_bytes(_unpacked(packed))
        os.replace(unfinished, path)
    return path


def _unpacked(path: pathlib.Path) -> bytes:
    """Contents of a gzip file (dictzip files are gzip files). The file's own checksum detects damage."""
    try:
        return gzip.decompress(path.read_bytes())
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise ValueError(f"{path} must be a whole gzip file, got {error}: delete it and fetch it again.") from None
