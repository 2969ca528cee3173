"""A task of the user's: loads `--task=FILE:FUNCTION`, and says where in the user's code an error arose."""

import contextlib
import dataclasses
import functools
import importlib
import importlib.util
import inspect
import os
import pathlib
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import ml_collections

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.task import Task

FUNCTION = "make_task"  # if --task names none
# Frames below these folders are not the user's.
LIBRARIES = (
    str(pathlib.Path(__file__).parents[2]),
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
    "<",
)


def make_task(config: ml_collections.ConfigDict) -> Task:
    """What the function in `config.task` returns. It is given the config if it takes an argument."""
    source, name = split(config.task)
    module = _load(source)
    function = getattr(module, name, None)
    if not callable(function):
        defined = [key for key, value in vars(module).items() if getattr(value, "__module__", None) == module.__name__]
        raise ValueError(
            f"`--task` must name a function of {source}, which defines {', '.join(defined) or 'none'}, got {name!r}: "
            f"write --task={source}:FUNCTION."
        )
    arguments = [config] if inspect.signature(function).parameters else []
    if not arguments:
        _refuse_unread(config, name)
    with located(f"{name}()"):
        task = function(*arguments)
    if not isinstance(task, Task):
        raise ValueError(
            f"{name}() of {source} must return a `crossover_jax.trainer.task.Task`, got {type(task).__name__}."
        )
    if task.train_data is None or task.eval_data is None:
        raise ValueError(f"{name}() of {source} must give `train_data` and `eval_data`, got None: hold a part out.")
    locating: dict[str, Any] = {}
    for field in ("init", "loss", "preprocess", "scores", "export"):
        if getattr(task, field) is not None:
            locating[field] = _locating(field, getattr(task, field))
    return dataclasses.replace(task, **locating)


def split(spelled: str) -> tuple[str, str]:
    """The file or module, and the function.

    >>> split("my_task.py:make"), split("my_task.py"), split("package.module:make")
    (('my_task.py', 'make'), ('my_task.py', 'make_task'), ('package.module', 'make'))
    """
    source, colon, name = spelled.rpartition(":")
    if colon and name.isidentifier():
        return source, name
    return spelled, FUNCTION


@contextlib.contextmanager
def located(what: str) -> Iterator[None]:
    """Turn any error of the block into one sentence that names the last line of the user's code that it passed."""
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


def _locating(field: str, function: Callable) -> Callable:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with located(f"the task's `{field}`"):
            return function(*args, **kwargs)

    return call


def _load(source: str) -> ModuleType:
    """A file imports its neighbours, as a script does; a module is looked for in the current folder too."""
    path = pathlib.Path(os.path.expanduser(source))
    if path.suffix != ".py":
        _add_to_path(os.getcwd())
        with located(f"importing --task={source}"):
            return importlib.import_module(source)
    if not path.is_file():
        raise ValueError(f"`--task` must name a Python file or a module, got {source}, which does not exist.")
    _add_to_path(str(path.resolve().parent))
    # Not by its own name, which may be that of a library.
    spec = importlib.util.spec_from_file_location(f"crossover_jax_task_{path.stem}", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look their module up
    with located(f"importing --task={source}"):
        spec.loader.exec_module(module)
    return module


def _add_to_path(folder: str) -> None:
    if folder not in sys.path:
        sys.path.append(folder)


def _refuse_unread(config: ml_collections.ConfigDict, name: str) -> None:
    unchanged = default.get_config()
    given = {
        "--model": config.model.name != unchanged.model.name,
        "--data": config.dataset.name == "files",
        "--eval_data": config.dataset.eval_data is not None,
        "--lora": config.lora.rank is not None,
        "--config.label_smoothing": config.label_smoothing != 0,
        "--config.model.options": bool(config.model.options),
    }
    for key in ("train_split", "held_out", "sequence"):  # not `data_dir`, which every launch file sets
        given[f"--config.dataset.{key}"] = config.dataset[key] != unchanged.dataset[key]
    for flag, is_given in given.items():
        if is_given:
            raise ValueError(
                f"`{flag}` must be left out for a task that does not read the config, got it with {name}(): give "
                f"{name} an argument `config`."
            )
