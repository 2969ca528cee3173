"""Finds the image file that a cell of a table names."""

import collections
import functools
import os
import pathlib
import posixpath

from crossover_jax.finetuning.data.images.decoding import ENDINGS
from crossover_jax.finetuning.data.images.listing import Folder, printable

File = tuple[Folder, str]


class FileIndex:
    """Looks up the images below `root` by full path, partial path or bare name."""

    def __init__(self, root: Folder):
        self._root = root
        self._outside: dict[pathlib.Path, Folder] = {}

    def find(self, cell: str, beside: Folder, split: str | None = None) -> list[File]:
        """Return the image files that a table's `cell` may refer to, given the table's folder and split.

        A cell may omit leading folders and the extension, or hold a path from another machine. A cell that names a
        folder never matches a file in a different one, because 1.jpg may exist in every class and split.
        """
        path = posixpath.normpath(printable(cell).replace("\\", "/"))
        if exact := self._by_path.get(posixpath.normpath(posixpath.join(*beside.parts, path))):
            return [exact]
        if outside := self._outside_file(beside.path / path):
            return [outside]
        files = self._by_path_suffix.get(_normalize_path(path), [])
        if "/" in path:
            return files or self._find_moved_file(path, beside)
        # For a bare file name, keep only the matches below the table's folder and in the row's split.
        if beside.files or beside.folders:
            files = [(folder, file) for folder, file in files if folder.parts[: len(beside.parts)] == beside.parts]
        if split in self._splits:
            files = [(folder, file) for folder, file in files if folder.split in (split, None)]
        return files

    def _find_moved_file(self, path: str, beside: Folder) -> list[File]:
        """Find a file by dropping leading folders of `path`, relative to the table or to the root."""
        parts = path.split("/")
        for start in range(1, len(parts)):
            for base in (beside.parts, ()):
                if file := self._by_path.get("/".join([*base, *parts[start:]])):
                    return [file]
        return []

    def _outside_file(self, path: pathlib.Path) -> File | None:
        """Return the image at a path outside the data folder, or None.

        A table from a bucket or from the Hub must not read other files of this host.
        """
        path = pathlib.Path(os.path.normpath(path))
        if self._root.is_remote or path.is_relative_to(os.path.normpath(self._root.path)):
            return None
        if path.suffix.lower() not in ENDINGS or not os.path.isfile(path):
            return None
        return self._outside.setdefault(path.parent, Folder(os.fspath(path.parent), path.parent)), path.name

    @functools.cached_property
    def _by_path(self) -> dict[str, File]:
        """Index the files by their path below the root."""
        files = [(folder, file) for folder in self._root.walk() for file in folder.files]
        return {"/".join([*folder.parts, printable(file)]): (folder, file) for folder, file in files}

    @functools.cached_property
    def _by_path_suffix(self) -> dict[str, list[File]]:
        """Index the files by every trailing part of their paths, with and without the extension."""
        by_tail = collections.defaultdict(list)
        for path, file in self._by_path.items():
            for spelling in {path, posixpath.splitext(path)[0]}:
                parts = spelling.split("/")
                for start in range(len(parts)):
                    by_tail[_normalize_path("/".join(parts[start:]))].append(file)
        return by_tail

    @functools.cached_property
    def _splits(self) -> set[str]:
        """Return the splits that have folders of their own."""
        return {split for folder in self._root.walk() if (split := folder.split)}


def _normalize_path(path: str) -> str:
    """Normalize a path for matching: Windows ignores letter case, and spreadsheets drop leading zeros."""
    if path.isdecimal():
        return path.lstrip("0")
    return path.casefold()
