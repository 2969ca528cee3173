"""Lets users import the extensions' public modules by their names in `crossover_jax.trainer`."""

import importlib
import importlib.abc
import importlib.machinery
import sys
from types import ModuleType

from crossover_jax._base.extensions import INSTALLED

MODULES = {name: module for each in INSTALLED for name, module in each.modules.items()}


class Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Makes each name of `MODULES` a second name of the extension's module."""

    def find_spec(self, fullname: str, path: object, target: object = None) -> importlib.machinery.ModuleSpec | None:
        return importlib.machinery.ModuleSpec(fullname, self) if fullname in MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        # `import` returns what it then finds in `sys.modules`.
        sys.modules[module.__name__] = importlib.import_module(MODULES[module.__name__])
