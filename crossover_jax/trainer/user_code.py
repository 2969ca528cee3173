"""Loads a user's task or algorithm by its name in a config, and locates errors in the user's code.

A name is FILE:FUNCTION or MODULE:FUNCTION. An object that cannot be imported, such as a lambda, has a name in angle
brackets.
"""

import contextlib
import dis
import functools
import importlib
import importlib.util
import inspect
import numbers
import os
import pathlib
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import cloudpickle
import ml_collections

from crossover_jax.trainer.quoting import one_line

# Frames below these folders are not the user's.
LIBRARIES = (
    str(pathlib.Path(__file__).parents[1]),
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    "<",
)
CODE_KEYS = ("task", "algorithm", "optimizer")  # the keys of a config that may name a user's code
UNTRUSTED_PREFIX = "<untrusted "  # of the name that stands for a stored run's file which must not be imported
MOST_ITEMS = 16  # longer lists and arrays count as data, and are left out of an object's name


class Unavailable(ValueError):
    """A run's user code cannot be loaded: it was passed as a Python object, or it is not trusted."""


def make_untrusted_error(key: str, file: str) -> Unavailable:
    """Return the error for a stored run's `file` that is needed as its `key`, such as "task", and is not trusted."""
    return Unavailable(
        f"`--trust_code` must be given to import the stored {key}, since you have not trained with {one_line(file)} as "
        "it is now: read that code first."
    )


class ObjectName(str):
    """The name of an object that was passed in Python. It carries the object wherever the config goes.

    Records hold only the name: FILE:FUNCTION if the command can load the object by that, and otherwise `<name>` with
    the values that are bound to it, so that a resume notices when they change.

    >>> ObjectName(os.path.join), ObjectName(lambda: 0), ObjectName(functools.partial(sorted, reverse=True))
    ('posixpath:join', '<lambda>', '<sorted(reverse=True)>')
    """

    target: Any

    def __new__(cls, target: Any, text: str | None = None):
        name = super().__new__(cls, text or _describe_object(target))
        name.target = target
        return name

    def __deepcopy__(self, memo: dict) -> "ObjectName":
        return self  # copying a task would copy its data too

    def __reduce__(self) -> tuple[type, tuple[str]]:
        return str, (str(self),)


def with_objects(
    config: ml_collections.ConfigDict, *, task: Any = None, algorithm: Any = None, optimizer: Any = None
) -> ml_collections.ConfigDict:
    """Copy `config` with this task, algorithm and optimizer: each an object, a name, or None to keep the config's."""
    config = config.copy_and_resolve_references()
    with config.unlocked():
        for key, value in {"task": task, "algorithm": algorithm, "optimizer": optimizer}.items():
            if value is not None:
                del config[key]  # otherwise the assignment would convert an `ObjectName` to a plain `str`
                config[key] = name_for(value, key)
    return config


def name_for(value: Any, key: str) -> str:
    """Return the string that represents an object, a path or a name under `key` in a config."""
    if isinstance(value, str | os.PathLike):
        return os.fspath(value)
    # The variables that a task closes over are mostly its data, so they stay out of its name.
    return ObjectName(value, _describe_object(value, with_variables=key != "task"))


def without_arguments(name: str) -> str:
    """Return the name of an object without the values that are bound to it.

    >>> without_arguments("<make(every=4)>"), without_arguments("mine.py:make")
    ('<make>', 'mine.py:make')
    """
    return f"{name.partition('(')[0]}>" if is_in_no_file(name) and "(" in name else name


def is_user_code(name: str) -> bool:
    """Return whether `name` is that of a user's file, module or object, and not one of ours such as "sgp"."""
    return ":" in name or name.endswith(".py") or is_in_no_file(name)


def is_in_no_file(name: str) -> bool:
    """Return whether a name such as "<lambda>" stands for an object that cannot be imported."""
    return name.startswith("<")


def needs_import(name: str | None, key: str) -> bool:
    """Return whether loading `name` under `key` would execute a user's file or module.

    >>> needs_import("mine", "task"), needs_import("sgp", "algorithm")  # no task is one of ours
    (True, False)
    """
    if name is None or is_in_no_file(name) or isinstance(name, ObjectName):
        return False
    return key == "task" or is_user_code(name)


def is_installed(name: str, key: str) -> bool:
    """Return whether `name` is that of a module which the import path has already. Nothing is imported."""
    source = split(name, key)[0]
    with contextlib.suppress(ImportError, ValueError):
        return not source.endswith(".py") and importlib.util.find_spec(source.partition(".")[0]) is not None
    return False


def split(name: str, key: str = "task") -> tuple[str, str]:
    """Split FILE:FUNCTION or MODULE:FUNCTION. The function defaults to `make_task` or `make_algorithm`.

    >>> split("my_task.py:make"), split("my_task.py"), split("package.module:make")
    (('my_task.py', 'make'), ('my_task.py', 'make_task'), ('package.module', 'make'))
    """
    source, colon, function = name.rpartition(":")
    if colon and function.isidentifier():
        return source, function
    return name, f"make_{key}"


def load(name: str, key: str) -> Any:
    """Return the user's function or object that a config names under `key`, importing it if needed.

    Raises `ValueError`, such as `Unavailable`.
    """
    if isinstance(name, ObjectName):
        return name.target
    if name.startswith(UNTRUSTED_PREFIX):
        raise make_untrusted_error(key, name[len(UNTRUSTED_PREFIX) : -1])
    if is_in_no_file(name):
        raise Unavailable(
            f"`{key}` must be passed again, since this run got {name} in Python and no file has it: write "
            f"trainer.export(workdir, out, {key}=...), or trainer.train(config, workdir, {key}=...)."
        )
    source, function_name = split(name, key)
    module = _import(source, key)
    function = getattr(module, function_name, None)
    if not callable(function):
        defined = [entry for entry, value in vars(module).items() if getattr(value, "__module__", 0) == module.__name__]
        raise ValueError(
            f"`--{key}` must name a function of {source}, which defines {', '.join(defined) or 'none'}, got "
            f"{function_name!r}: write --{key}={source}:FUNCTION."
        )
    return function


@contextlib.contextmanager
def locate_errors(what: str) -> Iterator[None]:
    """Turn any error in the block into a short `ValueError` that names the failing line of the user's code."""
    try:
        yield
    except Exception as error:
        frames = [
            frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith(LIBRARIES)
        ]
        where = f" in {frames[-1].filename}, line {frames[-1].lineno}" if frames else ""
        cause = str(error).strip().partition("\n")[0].rstrip(".")
        raise ValueError(
            f"{what} fails{where}: {type(error).__name__}: {cause}. --verbosity=1 shows the traceback."
        ) from error


def with_error_location(what: str, function: Callable) -> Callable:
    """Wrap a function so that its errors name the failing line of the user's code."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with locate_errors(what):
            return function(*args, **kwargs)

    return call


def _describe_object(target: Any, *, with_variables: bool = False) -> str:
    """Name an object as FILE:FUNCTION or MODULE:FUNCTION if it is importable, or else as `<name(arguments)>`."""
    function = target.func if isinstance(target, functools.partial) else target
    name = getattr(function, "__name__", type(function).__name__)
    module = sys.modules.get(getattr(target, "__module__", ""))
    file = getattr(module, "__file__", None)
    # A function of `__main__` counts as not importable, since importing the script could start its training again.
    if module is None or file is None or module.__name__ == "__main__" or getattr(module, name, None) is not target:
        texts = {label: _format_value(value) for label, value in _bound_values(target, with_variables).items()}
        arguments = ", ".join(f"{label}={text}" for label, text in sorted(texts.items()) if text is not None)
        return f"<{name.strip('<>')}({arguments})>" if arguments else f"<{name.strip('<>')}>"
    if module.__package__ or file.startswith(LIBRARIES):
        return f"{module.__name__}:{name}"
    return f"{os.path.relpath(file)}:{name}"


def _bound_values(target: Any, with_variables: bool) -> dict[str, Any]:
    """Return a partial's arguments and, `with_variables`, a callable's fields or defaults and outer variables."""
    if isinstance(target, functools.partial):
        positional = {str(index): value for index, value in enumerate(target.args)}
        return _bound_values(target.func, with_variables) | positional | target.keywords
    if not with_variables:
        return {}
    if not inspect.isfunction(target):
        return dict(getattr(getattr(target, "__self__", target), "__dict__", {}))
    if target.__code__.co_filename.startswith(LIBRARIES[:-1]):  # a library's defaults may change with its version
        return {}
    variables = inspect.getclosurevars(target)
    parameters = inspect.signature(target).parameters.values()
    defaults = {each.name: each.default for each in parameters if each.default is not each.empty}
    # In some versions of Python, `getclosurevars` takes the names of attributes for globals too.
    loaded = {each.argval for each in dis.get_instructions(target) if each.opname == "LOAD_GLOBAL"}
    outer = {name: value for name, value in variables.globals.items() if name in loaded} | dict(variables.nonlocals)
    return {name: value for name, value in outer.items() if isinstance(value, numbers.Number | str | tuple)} | defaults


def _format_value(value: Any) -> str | None:
    """Format a bound value the same way in every process. None for paths, which may move, and for other objects."""
    if isinstance(value, str):
        return None if os.sep in value else repr(value)
    if value is None or isinstance(value, numbers.Number):
        return str(value)
    if callable(value):
        return _describe_object(value) if isinstance(value, functools.partial) else getattr(value, "__name__", None)
    if isinstance(value, dict):
        value = list(value.items())
    elif hasattr(value, "tolist") and value.size <= MOST_ITEMS:
        return str(value.tolist())
    if isinstance(value, list | tuple) and len(value) <= MOST_ITEMS:
        return f"[{', '.join(_format_value(item) or '...' for item in value)}]"
    return None


def _import(source: str, key: str) -> ModuleType:
    """Import a user's file with its folder on `sys.path`, as for a script, or a module, if need be from here."""
    path = pathlib.Path(os.path.expanduser(source))
    if path.suffix != ".py":
        if not is_installed(source, key):  # the folder may be a stranger's, whose files any import could then find
            add_to_path(os.getcwd())
        with locate_errors(f"importing --{key}={source}"):
            return importlib.import_module(source)
    if not path.is_file():
        raise ValueError(f"`--{key}` must name a Python file or a module, got {source}, which does not exist.")
    add_to_path(str(path.resolve().parent))
    return run_file(path, key)


def run_file(path: pathlib.Path, key: str) -> ModuleType:
    """Execute the Python file of the flag `key` as a new module. Raises `ValueError` with the line that fails."""
    module = ModuleType(f"crossover_jax_{key}_{path.stem}")
    module.__file__ = os.path.abspath(path)
    sys.modules[module.__name__] = module  # dataclasses look it up; the file's own name may be that of a library
    cloudpickle.register_pickle_by_value(module)  # other processes, such as grain's, cannot import it by this name
    with locate_errors(f"importing --{key}={path}"):
        # Not from cached bytecode, which misses an edit of the same length within a second.
        exec(compile(path.read_bytes(), module.__file__, "exec"), vars(module))
    return module


class _ProjectFolder(str):
    """An entry of `sys.path` that the trainer has added."""


def add_to_path(folder: str) -> None:
    """Append a project's folder to `sys.path`, unless it is there already."""
    if folder not in sys.path:
        sys.path.append(_ProjectFolder(folder))


def own_path() -> list[str]:
    """Return `sys.path` without projects, for a child process: Python would run their sitecustomize.py."""
    return [os.path.abspath(entry) for entry in sys.path if not isinstance(entry, _ProjectFolder)]
