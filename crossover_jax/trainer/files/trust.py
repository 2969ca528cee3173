"""Decides whether Python code that a stored run names, and the command does not, may be imported.

A run may come from someone else. So its code is trusted only if this user has trained with files of the same contents.
The record of those is in the user's home folder, where no run can bring it along: an empty file for each digest.
"""

import ast
import contextlib
import dataclasses
import hashlib
import importlib.util
import os
import pathlib
import site
import sys
from collections.abc import Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType

from ml_collections import ConfigDict

from crossover_jax.trainer import user_code
from crossover_jax.trainer.configs.config import basis, setting
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.user_code import CODE_KEYS

LIBRARY_FOLDERS = tuple(
    os.path.join(folder, "")
    for folder in (*user_code.LIBRARIES, *site.getsitepackages(), site.getusersitepackages())
    if os.path.isabs(folder)
)


def remember_code(config: Plan | ConfigDict) -> None:
    """Record the files of the user's code that this process has imported to train, which a refused one is not."""
    named = _find_code(config)
    if not named:
        return
    modules = [module for name, module in list(sys.modules.items()) if name != "__main__"]
    paths = (vars(module).get("__file__") for module in modules if isinstance(module, ModuleType))
    imported = {path for path in paths if isinstance(path, str)}
    _record(path for path in imported if not path.startswith(LIBRARY_FOLDERS))
    for file in imported.intersection(named):  # its functions may import more later, as to export
        _record(_with_imports(file, os.getcwd()))


def vouch_for_code(config: Plan | ConfigDict) -> None:
    """Record the files of a config's code, with which this command is about to start other processes' training."""
    for file in _find_code(config):
        _record(_with_imports(file, os.getcwd()))


def admit(source: str, key: str, folder: str) -> str | None:
    """Trust a file, or a module of the project in `folder`, or else return the file that the user does not know.

    Trusted code may find other files beside it than when it was trained with. So from now on, until the trainer returns
    to its caller, a module that is not installed is imported only if the user has trained with it too.
    """
    file = _find_path(source) if key == "config" else _find_file(source, folder)  # a config is never a module
    if file is None:
        return source
    if unknown := next((each for each in _with_imports(file, folder) if not _is_known(each)), None):
        return unknown
    stored = {os.path.realpath(folder), os.path.dirname(os.path.realpath(file))}
    changes.add_finder(_ImportGuard([entry for entry in sys.path if os.path.realpath(entry) not in stored]))
    changes.undo_later(_remove_from_path, {*stored, folder}.difference(sys.path))  # they must not outlast the guard
    return None


def guard_imports() -> None:
    """For the rest of this process, import from a folder that is added to the path only files that the user knows."""
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _ImportGuard(list(sys.path)))


def require_trust(source: str, key: str) -> None:
    """Admit a stored file or module, whose path starts at the current folder, or raise `Unavailable`."""
    if unknown := admit(source, key, os.getcwd()):
        raise user_code.make_untrusted_error(key, unknown)


def require_trusted_code(config: Plan | ConfigDict) -> None:
    """Raise `Unavailable` if a config has code from a stored run that is not trusted."""
    for key in () if basis(config).trusts_code else CODE_KEYS:
        entry = setting(config, key)
        is_stored = entry.origin == "stored" or entry.value in basis(config).stored_code
        if is_stored and user_code.needs_import(entry.value, key):
            require_trust(user_code.split(entry.value, key)[0], key)


@dataclasses.dataclass
class _ImportGuard:
    """A finder of modules that refuses the unknown ones among those that the user's own import path does not give."""

    own_path: Sequence[str]
    stored_packages: set[str] = dataclasses.field(default_factory=set, compare=False)

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if path is not None and name.partition(".")[0] not in self.stored_packages:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or (spec.origin or "").startswith(LIBRARY_FOLDERS):
            return None
        if spec.origin and self._is_on_own_path(name, spec.origin, is_package=bool(spec.submodule_search_locations)):
            return None
        self.stored_packages.add(name.partition(".")[0])  # also one without __init__.py, which any folder may extend
        if spec.origin and not _is_known(spec.origin):
            raise user_code.make_untrusted_error("module", spec.origin)
        if isinstance(spec.loader, SourceFileLoader):
            spec.loader = _SourceLoader(name, spec.loader.path)
        return spec

    def _is_on_own_path(self, name: str, file: str, *, is_package: bool) -> bool:
        entry = pathlib.Path(os.path.abspath(file)).parents[name.count(".") + is_package]
        return os.fspath(entry) in map(os.path.abspath, self.own_path)


class _SourceLoader(SourceFileLoader):
    """Compiles the file that was checked. Cached bytecode beside it could be any other program."""

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self.get_data(self.path), self.path)


def _entry(file: str) -> pathlib.Path:
    """Return the path that exists if the user has trained with a file of these contents. Raises `OSError`."""
    state = os.path.expanduser(os.environ.get("XDG_STATE_HOME") or "~/.local/state")
    digest = hashlib.sha256(pathlib.Path(file).read_bytes()).hexdigest()
    return pathlib.Path(state, "crossover_jax", "trained_code", digest)


def _record(files: Iterable[str]) -> None:
    for file in files:
        with contextlib.suppress(OSError):  # without a writable home, later commands ask for --trust_code
            entry = _entry(file)
            entry.parent.mkdir(parents=True, exist_ok=True)
            entry.touch()


def _is_known(file: str) -> bool:
    with contextlib.suppress(OSError):
        return _entry(file).exists()
    return False


def _find_code(config: Plan | ConfigDict) -> list[str]:
    """List the files of a config's own task, algorithm and optimizer, and the Python file that has made it."""
    names = {key: str(config[key]) for key in CODE_KEYS if config[key] is not None}  # an object is stored by its name
    sources = [user_code.split(name, key)[0] for key, name in names.items() if user_code.needs_import(name, key)]
    files = [_find_file(source, os.getcwd()) for source in sources]
    files += [_find_path(source.partition(":")[0])] if (source := basis(config).python_file) else []
    return [file for file in files if file]


def _remove_from_path(folders: set[str]) -> None:
    sys.path[:] = [entry for entry in sys.path if entry not in folders]


def _find_path(source: str) -> str | None:
    return os.path.abspath(path) if os.path.isfile(path := os.path.expanduser(source)) else None


def _find_file(source: str, folder: str) -> str | None:
    """Return the file of a path or a module's name, or None. Nothing is imported, not even the module's packages."""
    if source.endswith(".py"):
        return _find_path(source)
    top, *parts = source.split(".")
    with contextlib.suppress(ImportError, ValueError):
        spec = importlib.util.find_spec(top)
        # A library wins over the project's module of its name, as it does when that is imported.
        if spec is None or not (spec.origin or "").startswith((*LIBRARY_FOLDERS, "built-in", "frozen")):
            spec = PathFinder.find_spec(top, [folder]) or spec
        for part in parts:
            spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
        return spec.origin if spec else None
    return None


def _with_imports(file: str, folder: str) -> list[str]:
    """List a file and all that its import statements reach beside it or in `folder`, without installed libraries."""
    files, roots = [file], (os.path.dirname(os.path.realpath(file)), folder)
    for each in files:  # which grows
        if not each.startswith(LIBRARY_FOLDERS):
            found = (path for path in _list_imported_paths(each, roots) if not path.startswith(LIBRARY_FOLDERS))
            files += [path for path in dict.fromkeys(found) if path not in files and os.path.isfile(path)]
    return files


def _list_imported_paths(file: str, roots: Iterable[str]) -> Iterator[str]:
    """Yield the paths that the import statements of a file may mean, also those inside its functions."""
    try:
        nodes = ast.walk(ast.parse(pathlib.Path(file).read_bytes()))
    except (OSError, SyntaxError, ValueError):  # its import reports that
        return
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            package, level = (node.module or "", node.level) if isinstance(node, ast.ImportFrom) else ("", 0)
            for root in [os.path.normpath(os.path.join(file, *[os.pardir] * level))] if level else roots:
                for alias in node.names:
                    path = root
                    for part in filter(None, f"{package}.{alias.name}".split(".")):
                        path = os.path.join(path, part)
                        yield from (f"{path}.py", os.path.join(path, "__init__.py"))
