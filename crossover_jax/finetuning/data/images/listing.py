"""Lists the files below a local folder or in a bucket, except hidden and system files."""

import dataclasses
import os
import pathlib
import unicodedata
from collections.abc import Iterator, Sequence
from typing import BinaryIO

from crossover_jax.finetuning.data.images import decoding
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.data.links import Visits
from crossover_jax.trainer.data.split_names import innermost_split
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path

# These names, in any letter case, and all names that begin with a dot are skipped.
SYSTEM_NAMES = {
    "__macosx",
    "__pycache__",
    "@eadir",
    "$recycle.bin",
    "system volume information",
    "lost+found",
    "thumbs.db",
    "desktop.ini",
}


@dataclasses.dataclass(eq=False)
class Folder:
    """A folder with the names of its files, and its sub-folders by name: a `Container`."""

    name: str  # as the user would name it
    path: pathlib.Path  # on this host; for a bucket, where `fetch` puts the files
    url: RunPath | None = None
    files: list[str] = dataclasses.field(default_factory=list)
    folders: dict[str, "Folder"] = dataclasses.field(default_factory=dict)
    objects: list[cache.Object] = dataclasses.field(default_factory=list)  # the bucket objects behind `files`
    parts: tuple[str, ...] = ()  # its path below the root
    hidden: list[str] = dataclasses.field(default_factory=list)  # the names that were passed over
    # The split of each file, if a Hub data set's card declares it.
    splits: dict[str, str] = dataclasses.field(default_factory=dict)
    table: str | None = None  # set on the root if the user named a table file in it instead of the folder
    is_remote: bool = False  # whether this root is a copy from a bucket or the Hub

    @property
    def split(self) -> str | None:
        """Return the split (train, validation or test) that the folder's path indicates, or None."""
        return innermost_split(self.parts)

    def below(self, name: str) -> "Folder":
        """Return the sub-folder of this name, which is added if it is new."""
        if name not in self.folders:
            parts = (*self.parts, printable(name))
            self.folders[name] = Folder(self.name_of(name), self.path / name, self.url, parts=parts)
        return self.folders[name]

    def name_of(self, entry: str) -> str:
        """Return the path of a file or sub-folder as messages show it."""
        return f"{self.name}/{printable(entry)}"

    def stamp_of(self, file: str) -> str:
        """Return a cache key that changes whenever the file does."""
        path = self.path / file
        try:
            status = path.stat()
        except OSError:  # `open` reports the error later
            return os.fspath(path)
        return f"{path} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"

    def open(self, file: str) -> BinaryIO:
        return decoding.open_file(self.path / file)

    def add(self, parts: Sequence[str]) -> "Folder | None":
        """Add a file to the listing by its path components, and return its folder; None for a hidden file."""
        if any(map(_is_hidden_or_system, parts)):
            self.hidden.append("/".join(parts))
            return None
        folder = self
        for part in parts[:-1]:
            folder = folder.below(part)
        folder.files.append(parts[-1])
        return folder

    def walk(self) -> Iterator["Folder"]:
        """Yield this folder and all folders below it."""
        yield self
        for folder in self.folders.values():
            yield from folder.walk()

    def fetch(self) -> None:
        """Copy the files below a bucket's folder to this host, unless they are here already."""
        if self.url is not None:
            wanted = [each for folder in self.walk() for each in folder.objects]
            # Skip the .npz files, in which the built-in data sets cache decoded splits.
            cache.download(self.url, [each for each in wanted if not each.name.endswith(".npz")])


def list_tree(flag: str, path: str | os.PathLike) -> Folder:
    """List all files below `path`, the value of `flag`.

    Raises `ValueError` if it is no folder, or if one cannot be read.
    """
    location = run_path(flag, path)
    name = printable(str(location))
    if is_bucket(location):
        return _list_bucket(flag, name, location)
    root = Folder(name, pathlib.Path(location).absolute())
    if not os.path.isdir(root.path):
        got = "a file that is no table (unpack an archive; for text, name a language model with --model)"
        if not os.path.exists(root.path):
            got = "nothing"
        raise ValueError(f"`{flag}` must be a folder of images, got {name}, where there is {got}.")
    _scan(root, [root.path.resolve()], Visits(root.path))
    return root


def printable(name: str) -> str:
    r"""Normalize a file name across systems: macOS stores accents separately, and old archives are not UTF-8.

    >>> printable("cafe\u0301") == "caf\u00e9", printable(os.fsdecode(b"caf\xe9"))
    (True, 'caf\\xe9')
    """
    return unicodedata.normalize("NFC", os.fsencode(name).decode(errors="backslashreplace"))


def _is_hidden_or_system(name: str) -> bool:
    return name.startswith(".") or name.lower() in SYSTEM_NAMES


def _scan(folder: Folder, inside: list[pathlib.Path], visits: Visits) -> None:
    """List a folder recursively, skipping links that would loop. `inside` has the real paths being scanned."""
    visits.enter(folder.path)
    try:
        with os.scandir(folder.path) as found:
            entries = sorted(found, key=lambda entry: entry.name)
    except OSError as error:
        raise ValueError(f"{folder.name} must be a folder that can be read, got: {error.strerror}.") from None
    for entry in entries:
        if _is_hidden_or_system(entry.name):
            folder.hidden.append(entry.name)
            continue
        # `DirEntry.is_dir` would raise an error for a symlink loop.
        is_folder = os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
        if not is_folder:
            folder.files.append(entry.name)
            continue
        real = pathlib.Path(entry.path).resolve()
        if not any(outer.is_relative_to(real) for outer in inside):
            _scan(folder.below(entry.name), [*inside, real], visits)


def _list_bucket(flag: str, name: str, url: RunPath) -> Folder:
    """Build the folder tree from a bucket's listing. The cache would also have objects that were deleted."""
    root = Folder(name, cache.cached_path(url), url, is_remote=True)
    prefix = str(url).removeprefix("gs://") + "/"
    for each in sorted(cache.list_objects(url)):
        parts = each.name.removeprefix(prefix).split("/")
        if each.name.startswith(prefix) and (folder := root.add(parts)) is not None:
            folder.objects.append(each)
    if not root.files and not root.folders:
        raise ValueError(f"`{flag}` must be a folder of images, got {name}, below which there is nothing.")
    return root
