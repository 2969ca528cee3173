"""Records digests of the files that a sweep's runs read, to detect results that are out of date.

An arm is one combination of settings, and its runs are cells. All cells of an arm must see a file as it was first
recorded. A digest hashes an input's content. A stamp hashes only sizes and times, as a quick test for changes.

ARM/sweep-inputs.jsonl has a JSON object on each line. Cells on many machines append to it, and no line ever changes.
"""

import contextlib
import functools
import glob
import importlib.util
import json
import os
import pathlib
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from crossover_jax.topology.names import TOPOLOGIES
from crossover_jax.trainer import models, processes, tasks, user_code
from crossover_jax.trainer.configs.keys import DEFAULTS, RECIPES
from crossover_jax.trainer.files.trust import LIBRARY_FOLDERS
from crossover_jax.trainer.settings import files as config_files
from crossover_jax.trainer.settings.loading import find_python_file
from crossover_jax.trainer.user_code import CODE_KEYS

INPUTS = "sweep-inputs.jsonl"
MAX_HASHED_BYTES = 2**28  # a larger file or folder is known by its sizes and modification times
CLOCK_SECONDS = 2  # the resolution of the coarsest file systems' times


class Input(NamedTuple):
    """A path that a run depends on, and which aspect of it is hashed.

    `kind` is "content" for the bytes of a file, folder or glob pattern, "listing" for the names in a folder, and
    "values" for a parsed config file.
    """

    path: str  # as `portable` gives it
    kind: Literal["content", "listing", "values"] = "content"


class InputRecord:
    """The log of the files that an arm's runs read, with their digests: its sweep-inputs.jsonl."""

    def __init__(self, folder: pathlib.Path):
        self.file = folder.absolute() / INPUTS
        self.header: dict[str, Any] = {}
        self.entries: dict[Input, dict[str, Any]] = {}
        self.outputs: set[str] = set()  # files that cells write themselves, and so are no inputs
        # The package versions with which cells were started, by their folders' names. None: by some cell of the arm.
        self.versions: dict[str | None, list[dict[str, str]]] = {}
        self._num_read_bytes = 0
        self._read_new_lines()

    def append(self, **fields: Any) -> None:
        """Append one JSON line to the record."""
        self.file.parent.mkdir(parents=True, exist_ok=True)
        with open(self.file, "a") as file:
            file.write(json.dumps(fields) + "\n")
        self._read_new_lines()

    def add(self, source: Input, directory: str = "") -> None:
        """Record the current digest of an input file, unless it has been recorded or does not exist."""
        self._read_new_lines()
        if source not in self.entries and (paths := self._files(source, directory)):
            self.append(**source._asdict(), stamp=_stamp(paths), digest=_digest(source, paths, directory))

    def changed_paths(self, directory: str = "") -> list[str]:
        """List the inputs that have changed since they were recorded, relative to `directory`."""
        return [source.path for source in list(self.entries) if self.has_changed(source, directory)]

    def has_changed(self, source: Input, directory: str = "") -> bool:
        """Return whether an input file differs from its recorded digest."""
        entry = self.entries.get(source)
        if entry is None or source.path in self.outputs:
            return False
        paths = self._files(source, directory)
        if not paths:  # a missing absolute path is no change, since it may exist only on other machines
            return not os.path.isabs(source.path)
        if entry["stamp"] is not None and entry["stamp"] == _stamp(paths):
            return False
        return entry["digest"] != _digest(source, paths, directory)

    def _files(self, source: Input, directory: str) -> list[str]:
        """List the files that an input covers, without those that the runs write themselves."""
        path = os.path.join(directory, source.path)
        outputs = {os.path.abspath(os.path.join(directory, output)) for output in list(self.outputs)}
        if source.kind == "listing":
            paths = glob.glob(os.path.join(glob.escape(path), "*"))
        else:
            matches = [path] if os.path.exists(path) else glob.glob(path, recursive=True)
            paths = [file for match in matches for file in _files_below(match, ())]
        return sorted(path for path in paths if os.path.abspath(path) not in outputs)

    def _read_new_lines(self) -> None:
        """Load the complete lines that any process has appended to the log since the last read."""
        start = self._num_read_bytes
        with contextlib.suppress(FileNotFoundError), open(self.file, "rb") as file:
            file.seek(start)
            text, newline, _ = file.read().rpartition(b"\n")
            for line in text.splitlines():
                with contextlib.suppress(ValueError):  # torn by a power cut
                    self._store_line(json.loads(line))
            self._num_read_bytes = start + len(text + newline)

    def _store_line(self, fields: dict[str, Any]) -> None:
        """Store one parsed line of the record in the attribute for its kind."""
        if "path" in fields:
            self.entries.setdefault(Input(fields["path"], fields["kind"]), fields)
        elif "output" in fields:
            self.outputs.add(fields["output"])
        elif "versions" in fields:
            self.versions.setdefault(fields.get("cell"), []).append(fields["versions"])
        else:
            self.header = self.header or fields


def named_inputs(base: str | None, values: Mapping[str, Any]) -> list[Input]:
    """List the files of code, data and models that a run's config names, whether or not they exist here."""
    names = [_find_source(values[key], key) for key in CODE_KEYS if user_code.needs_import(values[key], key)]
    if values["algorithm"] == "gossip" and values["gossip.topology"] not in TOPOLOGIES:
        names.append(values["gossip.topology"])
    if values["model.name"] not in models.MODELS:
        names += [values["model.name"], values.get("model.base")]
    names += data_paths(values)
    # Of the user's own options, only files count as inputs. A folder might be meant for results.
    options = [value for key, value in values.items() if key not in DEFAULTS and isinstance(value, str)]
    names += [option for option in options if os.path.isfile(os.path.expanduser(option))]
    inputs = [Input(portable(name)) for name in names if name and "://" not in name]
    if base is not None and config_files.is_config_file(base):
        inputs.append(Input(portable(base), "values"))
    elif (file := find_python_file(base)) is not None:
        inputs.append(Input(portable(file)))
    return inputs


def data_paths(values: Mapping[str, Any]) -> list[str]:
    """List the local paths of the user's own data. Built-in data sets never change, and are left out."""
    name, data_dir = values["dataset.name"], values["dataset.data_dir"]
    if name in RECIPES:
        return []
    if data_dir and name not in (tasks.FILES, "text"):
        data_dir = os.path.join(data_dir, name.partition(":")[0])
    return [path for path in (data_dir, values["dataset.eval_data"]) if path and "://" not in path]


def portable(path: str) -> str:
    """Make a path relative if it is in the current folder, so that a project can move with its sweeps."""
    absolute = os.path.abspath(os.path.expanduser(path))
    return absolute.removeprefix(os.path.join(os.getcwd(), ""))


def _find_source(name: str, key: str) -> str | None:
    """Return the file or installed package that holds a user's FILE:FUNCTION, or None.

    A run records other modules as it imports them.
    """
    source, _ = user_code.split(name, key)
    if source.endswith(".py"):
        return source
    with contextlib.suppress(ImportError, ValueError):
        spec = importlib.util.find_spec(source.partition(".")[0])
        path = None if spec is None else next(iter(spec.submodule_search_locations or []), spec.origin)
        if path is not None and os.path.join(path, "").startswith(LIBRARY_FOLDERS):
            return path
    return None


def _files_below(path: str, parents: Collection[str]) -> Iterator[str]:
    """Yield all files below a path, except hidden ones and bytecode. Follows links, but not in circles."""
    if os.path.isfile(path):
        yield path
    elif os.path.isdir(path) and (real_path := os.path.realpath(path)) not in parents:
        for child in glob.glob(os.path.join(glob.escape(path), "*")):
            if os.path.basename(child) != "__pycache__":
                yield from _files_below(child, (*parents, real_path))


def _stamp(paths: Sequence[str]) -> str | None:
    """Hash the sizes and modification times of files.

    If the stamp is unchanged, the files need not be read. Returns None for files that changed so recently that another
    edit could get the same timestamp.
    """
    statuses = [os.stat(path) if os.path.exists(path) else os.lstat(path) for path in paths]
    if any(time.time() - status.st_ctime < CLOCK_SECONDS for status in statuses):
        return None
    facts = [(status.st_size, status.st_mtime_ns, status.st_ctime_ns) for status in statuses]
    return processes.digest(repr((list(map(os.path.abspath, paths)), facts)).encode())


def _digest(source: Input, paths: Sequence[str], directory: str) -> str:
    """Hash an input by its listing, its config values or its content; a very large one by sizes and times."""
    names = [os.path.relpath(path, os.path.join(directory, source.path)) for path in paths]
    if source.kind == "listing":
        return processes.digest(repr(names).encode())
    if source.kind == "values":
        with contextlib.suppress(ValueError):  # an edit has broken it
            return processes.digest(repr(sorted(config_files.read(pathlib.Path(paths[0])).items())).encode())
    statuses = list(map(os.stat, paths))
    if sum(status.st_size for status in statuses) > MAX_HASHED_BYTES:
        return processes.digest(repr((names, [(status.st_size, status.st_mtime_ns) for status in statuses])).encode())
    stamp = _stamp(paths)
    contents = _content_digests(paths) if stamp is None else _cached_content_digests(tuple(paths), stamp)
    return processes.digest(repr((names, contents)).encode())


def _content_digests(paths: Sequence[str]) -> list[str]:
    return [processes.digest(pathlib.Path(path).read_bytes()) for path in paths]


@functools.lru_cache(maxsize=16)
def _cached_content_digests(paths: tuple[str, ...], _stamp: str) -> list[str]:
    """Hash the content of files once for each stamp, since all arms may name the same data."""
    return _content_digests(paths)
