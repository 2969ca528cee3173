"""Records the files that a sweep's run reads, and stops the run if one has changed.

An arm is one combination of settings, and all its runs (cells) must see the same code and data. This module runs in
each cell's process. It uses Python's audit events, which report every module and file that any library opens through
Python.
"""

import contextlib
import functools
import importlib.util
import inspect
import os
import pathlib
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from typing import Any

import jax
from ml_collections import ConfigDict

from crossover_jax.sweeps.inputs import INPUTS, Input, InputRecord, named_inputs, portable
from crossover_jax.trainer.configs.config import set_basis
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.trust import LIBRARY_FOLDERS
from crossover_jax.trainer.settings.checks import as_json, versions
from crossover_jax.trainer.settings.request import make_request

EVENTS = frozenset({"open", "os.rename", "os.listdir", "os.scandir"})
WRITING = os.O_WRONLY | os.O_CREAT
# Where libraries keep their settings and caches, and the system its state.
SYSTEM_PREFIXES = ("~/.", "~/Library/", "/dev/", "/etc/", "/proc/", "/sys/")


def is_cell(workdir: str | os.PathLike) -> bool:
    """Return whether this is the folder of one run of a sweep."""
    return (pathlib.Path(workdir).absolute().parent / INPUTS).is_file()


@contextlib.contextmanager
def watching_inputs(workdir: str | os.PathLike, config: ConfigDict) -> Iterator[None]:
    """Record the files that the block reads, if it trains a run of a sweep, and mark the config as a cell's.

    Raises `ValueError` for an input that has changed: at once, or when the block opens it.
    """
    set_basis(config, shares_flags=is_cell(workdir))
    if not is_cell(workdir):
        yield
        return
    arm_folder = pathlib.Path(workdir).absolute().parent
    watcher = _Watcher(InputRecord(arm_folder), make_request(config), pathlib.Path(workdir).absolute().name)
    watchers = _watchers()
    watchers.append(watcher)
    try:
        yield
    finally:
        watchers.remove(watcher)


@functools.cache
def _watchers() -> list["_Watcher"]:
    """Install the audit hook once, since none can be removed, and return the list of watchers that it calls."""
    watchers: list[_Watcher] = []

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        """Pass an audit event about a file to all watchers."""
        if event in EVENTS:
            for watcher in watchers:
                watcher.notice(event, arguments)

    sys.addaudithook(hook)
    return watchers


class _Watcher:
    """Records the files that a run reads and writes, and refuses inputs that have changed."""

    def __init__(self, record: InputRecord, config: Plan, cell: str):
        self._record = record
        self._began = time.time()
        self._directory = os.getcwd()
        self._thread = threading.local()
        self._checked: set[tuple[Input, int]] = set()  # each with its modification time
        self._sweep_folder = os.path.join(record.file.parent.parent, "")
        caches = filter(None, [cache.folder(), jax.config.values["jax_compilation_cache_dir"]])
        others = [*map(os.path.expanduser, SYSTEM_PREFIXES), *(os.path.join(os.path.abspath(c), "") for c in caches)]
        others = [prefix for prefix in others if not os.path.join(self._directory, "").startswith(prefix)]
        self._ignored_prefixes = (*LIBRARY_FOLDERS, self._sweep_folder, *others)

        named = named_inputs(None, as_json(config))
        self._named_folders = {os.path.abspath(source.path): source for source in named if os.path.isdir(source.path)}
        for source in named:
            record.add(source)
        for source in list(record.entries):
            self._require_unchanged(source)
        for name, module in list(sys.modules.items()):  # record modules that are already imported, as by a config file
            path = vars(module).get("__file__") if inspect.ismodule(module) and name != "__main__" else None
            if isinstance(path, str) and path.endswith(".py") and not path.startswith(self._ignored_prefixes):
                self._check(Input(portable(path)), 0)
        if (own_versions := versions()) not in record.versions.get(cell, []):
            record.append(versions=own_versions, cell=cell)

    def notice(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event in which a file is opened or renamed, or a folder is listed."""
        name = arguments[1 if event == "os.rename" else 0]
        if not isinstance(name, str | bytes | os.PathLike) or getattr(self._thread, "is_busy", False):
            return
        path = os.path.abspath(os.fsdecode(name))
        if path.startswith(self._ignored_prefixes):
            return
        self._thread.is_busy = True  # the checks open files too
        try:
            if event == "os.rename" or (event == "open" and arguments[2] & WRITING):
                self._notice_writing(path)
            elif event == "open":
                self._notice_reading(path)
            else:
                self._notice_listing(path)
        finally:
            self._thread.is_busy = False

    def _notice_writing(self, path: str) -> None:
        """Record a file that the user's code writes as an output, so that it is no input."""
        is_code = path.endswith(".py") or "__pycache__" in path
        if not is_code and self._portable(path) not in self._record.outputs and _is_called_by_user():
            self._record.append(output=self._portable(path))

    def _notice_reading(self, path: str) -> None:
        """Record and verify a file that is being read, if it is the user's code or data."""
        if path.endswith(".pyc"):
            with contextlib.suppress(ValueError):
                path = importlib.util.source_from_cache(path)
        if not os.path.isfile(path):
            return
        source, status = Input(self._portable(path)), os.stat(path)
        is_new = self._began <= status.st_mtime <= time.time()
        if (folder := self._find_named_folder(path)) is not None:
            if is_new:
                self._check(folder, status.st_mtime_ns)
        elif path.endswith(".py"):  # only its import counts, not the lines that a traceback reads later
            self._check(source, 0)
        # A file that was modified since the run began counts as the run's own output, unless it is a known input.
        elif source in self._record.entries or (not is_new and _is_called_by_user()):
            self._check(source, status.st_mtime_ns)

    def _notice_listing(self, path: str) -> None:
        """Record and verify the listing of a folder that the user's code scans.

        This skips the folders that imports search, and those above the sweep, which gain results and logs.
        """
        is_busy_folder = self._sweep_folder.startswith(os.path.join(path, "")) or path == self._directory
        if is_busy_folder or "__pycache__" in path or path in sys.path or not os.path.isdir(path):
            return
        if self._find_named_folder(path) is None and os.stat(path).st_mtime < self._began and _is_called_by_user():
            self._check(Input(self._portable(path), "listing"), 0)

    def _find_named_folder(self, path: str) -> Input | None:
        """Return the folder named in the config that contains a path, or None."""
        folders = self._named_folders.items()
        return next((source for folder, source in folders if os.path.commonpath([folder, path]) == folder), None)

    def _portable(self, path: str) -> str:
        """Make a path relative to the initial working directory, which the user's code may have left."""
        return path.removeprefix(os.path.join(self._directory, ""))

    def _check(self, source: Input, modified: int) -> None:
        """Record an input file and verify that it is unchanged, once for each modification time."""
        if (source, modified) not in self._checked:
            self._record.add(source, self._directory)
            self._require_unchanged(source)
            self._checked.add((source, modified))

    def _require_unchanged(self, source: Input) -> None:
        """Raise `ValueError` if an input file differs from the digest recorded for this arm."""
        if self._record.has_changed(source, self._directory):
            raise ValueError(
                f"{source.path} must stay as it was when this cell's arm began, but it has changed: undo that, or run "
                "`sweep` again, which trains the arm anew."
            )


def _is_called_by_user() -> bool:
    """Return whether the current file access comes from the user's code, and not from the import system."""
    for frame, _ in traceback.walk_stack(None):
        name = frame.f_code.co_filename
        if name.startswith("<frozen importlib"):
            return False
        if not name.startswith(("<", *LIBRARY_FOLDERS)) and frame.f_globals.get("__name__") != "__main__":
            return True
    return False
