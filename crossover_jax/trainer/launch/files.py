"""Writes out the launch files for Slurm, Kubernetes, TPU pods, Open MPI and ssh, to be run or edited."""

import os
import pathlib
from collections.abc import Iterable

from crossover_jax._base.extensions import INSTALLED

TEMPLATES = pathlib.Path(__file__).parent / "templates"


def available() -> dict[str, pathlib.Path]:
    """Return all shipped launch files, by their names."""
    folders = [TEMPLATES, *(each.folder / each.launch_files for each in INSTALLED if each.launch_files)]
    return dict(sorted((path.name, path) for folder in folders for path in folder.iterdir() if path.is_file()))


def write(directory: str | os.PathLike[str], names: Iterable[str] | None = None) -> list[pathlib.Path]:
    """Write the launch files with these names, or all without names, into `directory`. Returns their paths.

    Scripts are made executable. Nothing is written if a name is unknown (`ValueError`), or if `directory` has a file
    of that name with other content (`FileExistsError`).
    """
    if "://" in os.fspath(directory):
        raise ValueError(f"`directory` must be a folder of this machine, got {directory}.")
    folder = pathlib.Path(directory).expanduser()
    if folder.exists() and not folder.is_dir():
        raise ValueError(f"`directory` must be a folder, got the file {folder}.")
    known = available()
    contents = {}
    for name in list(names or ()) or known:
        if name not in known:
            raise ValueError(f"the name of a launch file must be one of {', '.join(known)}, got {name!r}.")
        contents[folder / name] = known[name].read_bytes()

    changed = [str(path) for path, content in contents.items() if _holds_something_else(path, content)]
    if changed:
        raise FileExistsError(
            f"nothing was written, because it would replace what you have in {', '.join(changed)}: name another "
            "folder, or only the other files."
        )
    folder.mkdir(parents=True, exist_ok=True)
    for path, content in contents.items():
        if not path.exists():
            path.write_bytes(content)
        if content.startswith(b"#!"):
            _make_executable(path)
    return list(contents)


def _holds_something_else(path: pathlib.Path, content: bytes) -> bool:
    """Return whether a path exists and is not a file with this content."""
    if not os.path.lexists(path):
        return False
    return not path.is_file() or path.read_bytes() != content


def _make_executable(path: pathlib.Path) -> None:
    """Give the permission to execute a file to all who may read it."""
    mode = path.stat().st_mode
    path.chmod(mode | (mode & 0o444) >> 2)
