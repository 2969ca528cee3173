"""Changes to the whole process, which are undone when the trainer returns to the program that called it."""

import contextlib
import os
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from importlib.machinery import PathFinder
from typing import Any

import jax

from crossover_jax.trainer.processes import caller_mesh

_lock = threading.RLock()
_open_scopes: list[object] = []  # scopes can nest, and overlap if several runs train in threads
_undo = contextlib.ExitStack()
_finders = contextlib.ExitStack()  # removed also without `undo`, since they would refuse the caller's imports


@contextlib.contextmanager
def scope(*, undo: bool = True) -> Iterator[None]:
    """Open a scope for changes to process-wide settings, which are undone when the last open scope ends.

    A command-line program owns its process, so it passes `undo=False` to keep the changes.
    """
    token = object()
    with _lock:
        _open_scopes.append(token)
    try:
        with caller_mesh.suspend():
            yield
    finally:
        with _lock:
            _open_scopes.remove(token)
            if not _open_scopes:
                _finders.close()
                callbacks = _undo.pop_all()
                if undo:
                    callbacks.close()


def undo_later(callback: Callable[..., object], *args: Any) -> None:
    """Register a callback that undoes a global change when the last scope ends. Does nothing outside a scope."""
    with _lock:
        if _open_scopes:
            _undo.callback(callback, *args)


def set_attribute(owner: object, name: str, value: Any) -> None:
    """Set an attribute until the trainer returns to its caller."""
    with _lock:
        if getattr(owner, name) != value:
            undo_later(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)


@contextlib.contextmanager
def attribute(owner: object, name: str, value: Any) -> Iterator[None]:
    """Replace an attribute for a block. Threads take turns, so that each puts the original back."""
    with _lock:
        original = vars(owner)[name]
        setattr(owner, name, value)
        try:
            yield
        finally:
            setattr(owner, name, original)


def set_jax_option(name: str, value: Any) -> None:
    """Set an option of `jax.config` until the trainer returns to its caller."""
    with _lock:
        undo_later(jax.config.update, name, jax.config.values[name])
        jax.config.update(name, value)


def add_variable(name: str, value: str) -> None:
    """Set an environment variable that was unset, until the trainer returns to its caller."""
    undo_later(os.environ.pop, name, None)
    os.environ[name] = value


def add_finder(finder: Any) -> None:
    """Ask `finder` for modules before `sys.path` is searched, until the last scope ends. Does nothing outside one."""
    with _lock:
        if _open_scopes and finder not in sys.meta_path:
            sys.meta_path.insert(sys.meta_path.index(PathFinder), finder)
            _finders.callback(sys.meta_path.remove, finder)


def ignore_warnings(message: str = "", category: type[Warning] = Warning, module: str = "") -> None:
    """Ignore the matching warnings until the trainer returns to its caller.

    Only this filter is removed later: `warnings.catch_warnings` would also drop those of the user's code.
    """
    with _lock:
        before = list(warnings.filters)
        warnings.filterwarnings("ignore", message, category, module)
        if warnings.filters[0] not in before:
            undo_later(_remove_warning_filter, warnings.filters[0])


def _remove_warning_filter(entry: tuple) -> None:
    with contextlib.suppress(ValueError):  # the filters have been reset meanwhile
        warnings.filters.remove(entry)  # pyrefly: ignore  # it is a list
