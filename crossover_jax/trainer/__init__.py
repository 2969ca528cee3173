"""The trainer: everything that a run needs around the library. It needs the extra `trainer`.

    from crossover_jax import trainer

    config = trainer.load_config("lm", steps=200)
    state, rows = trainer.train(config, "run")
    trainer.export("run", "model")

Each name is imported when it is first used, so that a command loads only what it needs.
"""

import importlib
import pkgutil
import sys
from types import ModuleType
from typing import Any

from crossover_jax._base.extensions import INSTALLED
from crossover_jax.commands.extra import missing_trainer

# The module that defines each public name. `__init__.pyi` says the same to type checkers.
_HOMES = {
    "load_config": "settings.loading",
    "train": "train",
    "ray_trainer": "launch.ray_train",
    "export": "export",
    "load_model": "exported_model",
    "inspect_data": "planning.inspection",
    "Task": "task",
    "Loss": "task",
    "Variables": "task",
    "Trained": "task",
    "nnx_task": "tasks.nnx",
    "Resume": "checkpoints.resume",
    "Diverged": "core.step",
    "Preempted": "processes",
}
_OF_EXTENSIONS = {name: function for each in INSTALLED for name, function in each.functions.items()}
__all__ = list(_HOMES | _OF_EXTENSIONS)


class _PicklableModule(ModuleType):
    def __reduce__(self) -> tuple[Any, tuple[str]]:  # pickled by name, for process pools and Ray
        return importlib.import_module, (self.__name__,)


class _FunctionModule(_PicklableModule):
    """A module that calls its function of the same name: `trainer.train(...)` is `trainer.train.train(...)`."""

    @property
    def __wrapped__(self) -> Any:  # `inspect` and notebooks take the signature from here
        """Return the module's function of the same name, or the one by which an extension replaces it."""
        name = self.__name__.rpartition(".")[2]
        return pkgutil.resolve_name(_OF_EXTENSIONS[name]) if name in _OF_EXTENSIONS else getattr(self, name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)


class _Package(_PicklableModule):
    def __setattr__(self, name: str, value: Any) -> None:
        """Bind a submodule, and make it callable if a public function has its name."""
        # Importing the submodule `train` sets the attribute `train` here, which would hide the function of that name.
        # Programs use both the module and the function, so one object serves as both.
        if _HOMES.get(name) == name and isinstance(value, ModuleType):
            value.__class__ = _FunctionModule
            value.__doc__ = getattr(value, name).__doc__
        super().__setattr__(name, value)


def __getattr__(name: str) -> Any:
    """Import a public name when it is first used."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        if name in _OF_EXTENSIONS and _HOMES.get(name) != name:
            return pkgutil.resolve_name(_OF_EXTENSIONS[name])
        module = importlib.import_module(f"{__name__}.{_HOMES[name]}")
    except ModuleNotFoundError as error:
        if problem := missing_trainer(f"trainer.{name}"):
            raise ModuleNotFoundError(problem, name=error.name) from None
        raise
    return module if _HOMES[name] == name else getattr(module, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


sys.modules[__name__].__class__ = _Package
