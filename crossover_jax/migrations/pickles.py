"""Opens pickles of the library's states and records that name a class by a module that has since moved.

Pickles of 0.7 and later need only `pickle.load`.
"""

import pickle
from typing import Any

# Today's folder -> its modules that were at the top of the package up to 0.5.
_FOLDERS = {
    "_base": "leaves",
    "algorithms": "adam lars optimizers outer_steps presets push_sum",
    "costs": "calibration compiled plan",
    "exchange": "cuts mixing wire",
}
_MOVED = {name: f"{folder}.{name}" for folder, names in _FOLDERS.items() for name in names.split()} | {
    "algorithms": "algorithms.algorithm",
    "schedules": "costs.overlap",
    "islands.ending": "islands.lifecycle.ending",  # up to 0.6, as is the next
    "islands.transport": "islands.network.transport",
}


class Unpickler(pickle.Unpickler):
    """Reads a pickle of any release, as `Unpickler(file).load()`. Like every pickle, the file can run any code."""

    def find_class(self, module: str, name: str) -> Any:
        package, _, path = module.partition(".")
        if package == "crossover_jax" and path in _MOVED:
            module = f"{package}.{_MOVED[path]}"
        return super().find_class(module, name)
