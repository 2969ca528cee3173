"""Finds the files that a stored run names by relative paths: its code, its data and its pretrained model.

A run's project is the folder in which it was started. That folder, the run's own, or both may have moved since.
"""

import contextlib
import glob
import hashlib
import itertools
import os
import pathlib
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from crossover_jax.topology.names import TOPOLOGIES
from crossover_jax.trainer import models, tasks, user_code
from crossover_jax.trainer.checkpoints.folders import FOLDER
from crossover_jax.trainer.files.paths import URL, RunPath, is_bucket
from crossover_jax.trainer.files.record import Project
from crossover_jax.trainer.user_code import CODE_KEYS

PATH_KEYS = (*CODE_KEYS, "model.name", "model.base", "gossip.topology", "dataset.eval_data", "dataset.data_dir")
SAMPLED_FILES, SAMPLED_BYTES = 16, 2**20  # of a folder, and of each file


def list_paths(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the relative paths among a config's values, by key. The module `a.b` counts as the path a/b.

    >>> list_paths({"task": "a.b:make", "algorithm": "mix.py", "model.name": "mlp", "dataset.data_dir": "/photos"})
    {'task': 'a/b', 'algorithm': 'mix.py'}
    """
    built_in = {"model.name": models.MODELS, "gossip.topology": TOPOLOGIES}
    paths = {}
    for key in PATH_KEYS:
        path = values.get(key)
        if not isinstance(path, str) or path in built_in.get(key, ()):
            continue
        if key in CODE_KEYS:
            source = user_code.split(path, key)[0] if user_code.needs_import(str(path), key) else ""
            path = source if source.endswith(".py") else source.replace(".", os.sep)
        if path and not URL.match(path) and not os.path.isabs(os.path.expanduser(path)):
            paths[key] = path
    return paths


def describe_project(values: Mapping[str, Any], workdir: RunPath) -> Project:
    """Describe the current folder as the project of the run in `workdir`, whose config has these values."""
    paths = list_paths(values)
    if values["dataset.name"] not in (tasks.FILES, "text"):  # the folder of TFDS is a cache, which any host may fill
        paths.pop("dataset.data_dir", None)
    digests = {path: digest for path in paths.values() if (digest := _sample_digest(os.getcwd(), path))}
    return Project(os.getcwd(), None if is_bucket(workdir) else os.path.realpath(workdir), digests)


def find_folder(project: Project, workdir: RunPath | None, path: str) -> str | None:
    """Return the folder to which a `path` of the run in `workdir` is relative, or None if no folder has it.

    That is the run's project, also if both were moved or copied together. Any other folder, such as the current one,
    counts only if it has the same files, or if the run has recorded no digest of them.
    """
    parents, homes = [], [project.directory] if project.directory else []
    if workdir is not None and not is_bucket(workdir):
        parents = [str(parent) for parent in pathlib.Path(os.path.abspath(workdir)).parents][:-1]
        homes = [*_find_moved_project(project, workdir, parents), *homes]
    homes = [folder for folder in homes if list_matches(folder, path)]
    others = [folder for folder in (*parents, os.getcwd()) if list_matches(folder, path)]
    if path not in project.digests:
        return next(iter(homes + others), None)
    if not homes:  # the project's folder then appears in the error about the missing file
        return next((folder for folder in others if _has_same_files(project, folder, path)), project.directory)
    if project.workdir is not None and not os.path.isdir(project.workdir):  # the run may have moved alone
        return next((folder for folder in homes if _has_same_files(project, folder, path)), homes[0])
    return homes[0]


def find_shadowed_task(project: Project, task: str | None) -> str | None:
    """Return the path of the run's own task, if that is unchanged and `task` names a different file from here."""
    path = list_paths({"task": task}).get("task")
    if path is None or project.directory is None or _has_same_files(project, os.getcwd(), path):
        return None
    return os.path.join(project.directory, path) if _has_same_files(project, project.directory, path) else None


def join_folder(folder: str, key: str, value: str) -> str:
    """Return the value of a config key with its path below `folder`. The name of a module stays as it is."""
    is_module = key in CODE_KEYS and not user_code.split(value, key)[0].endswith(".py")
    return value if is_module else os.path.join(folder, value)


@contextlib.contextmanager
def working_in(folder: str | None, *, imports: bool) -> Iterator[None]:
    """Run the block in a project's folder, where the user's code opens its files and, with `imports`, finds modules."""
    if folder is None or not os.path.isdir(folder) or os.path.samefile(folder, os.curdir):
        yield
        return
    # `python -m` puts the current folder first on the path, where it would shadow the project's modules.
    shadow = [sys.path.pop(0)] if os.path.abspath(sys.path[0]) == os.getcwd() else []
    if imports:
        user_code.add_to_path(folder)
    try:
        with contextlib.chdir(folder):
            yield
    finally:
        sys.path[:0] = shadow


def list_matches(folder: str, path: str) -> list[str]:
    """List the files or folders that a path, a module or a pattern names in `folder`."""
    names = [name for name in (f"{path}.py", path) if os.path.exists(os.path.join(folder, name))]
    return names[-1:] or sorted(glob.glob(path, root_dir=folder, recursive=True))


def _find_moved_project(project: Project, workdir: RunPath, parents: list[str]) -> list[str]:
    """List where the project would be if it had been moved or copied together with the run."""
    if project.directory is None:
        return []
    if project.workdir is not None:
        way = os.path.relpath(project.directory, project.workdir)
        return [os.path.normpath(os.path.join(os.path.realpath(workdir), way))]
    # Without the run's own folder in the record, a copy shows by the original run at the same path.
    original = pathlib.Path(project.directory)
    return [parent for parent in parents if (original / os.path.relpath(workdir, parent) / FOLDER).is_dir()]


def _has_same_files(project: Project, folder: str, path: str) -> bool:
    return path in project.digests and _sample_digest(folder, path) == project.digests[path]


def _sample_digest(folder: str, path: str) -> str | None:
    """Hash the first files at a path, which is enough to tell projects apart. None if there is no file."""
    files = itertools.chain.from_iterable(_walk(os.path.join(folder, name)) for name in list_matches(folder, path))
    contents = []
    for name in itertools.islice(files, SAMPLED_FILES):
        with contextlib.suppress(OSError), open(name, "rb") as file:
            contents.append(file.read(SAMPLED_BYTES))
    return hashlib.sha256(b"".join(contents)).hexdigest()[:16] if contents else None


def _walk(path: str) -> Iterator[str]:
    """Yield the regular files at or below a path by name, without hidden ones and Python's caches."""
    if os.path.isfile(path):
        yield path
    for folder, folders, files in os.walk(path):
        folders[:] = sorted(name for name in folders if not name.startswith((".", "__pycache__")))
        paths = (os.path.join(folder, name) for name in sorted(files) if not name.startswith("."))
        yield from filter(os.path.isfile, paths)
