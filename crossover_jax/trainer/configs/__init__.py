"""The shipped configs. `keys.py` declares every key."""

from crossover_jax._base.extensions import list_module_folders

__path__ = [*__path__, *list_module_folders(__name__)]
