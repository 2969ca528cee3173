"""Keeps the library's import paths of versions up to 0.5 working, without a warning."""

import importlib
import sys

PACKAGE = "crossover_jax"

# Current folder -> its modules that used to be at the package's top level, under the same name.
FOLDERS = {
    "_base": "axes checks leaves promotion",
    "_jaxpr": "guard",
    "algorithms": "adam lars optimizers outer_steps presets push_sum references resize",
    "backends": "cpu_hosts gpus",
    "costs": "calibration compiled plan profiles traced",
    "exchange": "cuts lowering means mixing packing wire",
    "workers": "arguments consensus mesh periods specs",
}
# Old path -> today's, both inside the package.
MOVED = {name: f"{folder}.{name}" for folder, names in FOLDERS.items() for name in names.split()} | {
    "copies": "workers.state",
    "devices": "exchange.shards",
    "schedules": "costs.overlap",
    "steps": "exchange.intervals",
    "text": "_base.text_tables",
}
# An old module whose path is now a folder -> the module in that folder that has the old module's contents.
REPLACED = {"algorithms": "algorithms.algorithm", "workers": "workers.step"}


def install() -> None:
    """Register each old module path as an alias of the current module, for imports, pickles and attributes."""
    for old, new in MOVED.items():
        module = sys.modules[f"{PACKAGE}.{old}"] = importlib.import_module(f"{PACKAGE}.{new}")
        vars(sys.modules[PACKAGE]).setdefault(old, module)  # must not replace functions such as `lars` or `copies`
