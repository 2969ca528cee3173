"""The paths that the library's modules had while they lay in one folder, up to version 0.5. None of them warns."""

import importlib
import sys

PACKAGE = "crossover_jax"

# Today's folder -> the modules in it that were at the top, under the same name.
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
# A module whose path is now that of a folder -> the module in it that has its names.
REPLACED = {"algorithms": "algorithms.algorithm", "workers": "workers.step"}


def install() -> None:
    """Make each old path another name of today's module, for `import`, for pickles and as an attribute."""
    for old, new in MOVED.items():
        module = sys.modules[f"{PACKAGE}.{old}"] = importlib.import_module(f"{PACKAGE}.{new}")
        vars(sys.modules[PACKAGE]).setdefault(old, module)  # `lars`, `copies` and others name functions there
