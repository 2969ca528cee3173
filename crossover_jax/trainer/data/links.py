"""Limits directory walks that follow symlinks: a dozen folders that link to each other have a billion paths."""

import collections
import glob
import os
import pathlib

from crossover_jax.trainer.limits import MAX_DEPTH, MAX_PATHS


class Visits:
    """Counts the paths by which a walk from `root` has reached each real folder."""

    def __init__(self, root: str | os.PathLike):
        self._root = pathlib.Path(root)
        self._counts: collections.Counter[pathlib.Path] = collections.Counter()

    def enter(self, folder: pathlib.Path) -> None:
        """Count a visit to a folder, and raise `ValueError` if it lies too deep or too many links lead to it."""
        real = folder.resolve()
        self._counts[real] += 1
        is_deep = len(folder.parts) - len(self._root.parts) > MAX_DEPTH
        if self._counts[real] <= MAX_PATHS and not is_deep:
            return
        link = next((path for path in (folder, *folder.parents) if path.is_symlink()), None)
        advice = "move the files" if link is None else f"remove links such as {link.parent.resolve() / link.name}"
        if is_deep:
            raise ValueError(f"{self._root} must have at most {MAX_DEPTH} levels of folders, got more: {advice}.")
        raise ValueError(f"{self._root} must have at most {MAX_PATHS} paths to a folder, got more to {real}: {advice}.")


def require_bounded(pattern: str) -> None:
    """Raise `ValueError` if a pattern's `**` leads through too many links, which `glob` follows without limit."""
    start, is_recursive, _ = f"/{pattern}/".partition("/**/")
    for root in glob.glob(start[1:] or ".") if is_recursive else ():
        visits = Visits(root)
        for folder, subfolders, _ in os.walk(root, followlinks=True):
            visits.enter(pathlib.Path(folder))
            subfolders[:] = [name for name in subfolders if not name.startswith(".")]
