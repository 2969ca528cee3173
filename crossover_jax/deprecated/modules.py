"""Old paths of modules. Importing one gives the module at today's path, and `python -m` runs that."""

import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import sys
from collections.abc import Sequence
from types import CodeType, ModuleType

# Old path -> today's. A package takes its modules along.
MOVED = {
    "experiments.processes": "crossover_jax.trainer.processes",
    "experiments.models": "crossover_jax.trainer.models",
    "experiments.data": "crossover_jax.trainer.data",
    "experiments.flags": "crossover_jax.trainer.flags",
    "experiments.train": "crossover_jax.trainer.train",
    "experiments.island": "crossover_jax.trainer.island",
    "experiments.export": "crossover_jax.trainer.export",
    "experiments.preflight": "crossover_jax.trainer.preflight",
    "experiments.configs.default": "crossover_jax.trainer.configs.default",
    "experiments.configs.fashion_mnist": "crossover_jax.trainer.configs.fashion_mnist",
    "experiments.configs.lm": "crossover_jax.trainer.configs.lm",
    "experiments.configs.lm_1m": "crossover_jax.trainer.configs.lm_1m",
    "experiments.configs.imagenet": "crossover_jax.trainer.configs.imagenet",
    "experiments.configs.decoder": "crossover_jax.trainer.configs.decoder",
    "experiments.configs.decoder_1b": "crossover_jax.trainer.configs.decoder_1b",
    "experiments.configs.cifar10_resnet": "crossover_jax.trainer.configs.cifar10_resnet",
    "experiments.paths": "crossover_jax.trainer.files.paths",
    "experiments.workdir": "crossover_jax.trainer.files.workdir",
    "experiments.csv_rows": "crossover_jax.trainer.files.csv_rows",
    "experiments.algorithms": "crossover_jax.trainer.core.algorithms",
    "experiments.others": "crossover_jax.trainer.core.others",
    "experiments.optimizers": "crossover_jax.trainer.core.optimizers",
    "experiments.step": "crossover_jax.trainer.core.step",
    "experiments.evaluate": "crossover_jax.trainer.core.evaluate",
    "experiments.program": "crossover_jax.trainer.core.program",
    "experiments.settings": "crossover_jax.trainer.core.settings",
    "experiments.islands.program": "crossover_jax.trainer.core.island_program",
    "experiments.checkpoint": "crossover_jax.trainer.checkpoints",
    "experiments.checksums": "crossover_jax.trainer.checkpoints.checksums",
    "experiments.resume": "crossover_jax.trainer.checkpoints.resume",
    "experiments.report": "crossover_jax.trainer.reporting.report",
    "experiments.progress": "crossover_jax.trainer.reporting.progress",
    "experiments.tracking": "crossover_jax.trainer.reporting.tracking",
    "experiments.profiling": "crossover_jax.trainer.reporting.profiling",
    "experiments.card": "crossover_jax.trainer.reporting.card",
    "experiments.svg": "crossover_jax.trainer.reporting.svg",
    "experiments.mixing_pattern": "crossover_jax.trainer.reporting.mixing_pattern",
    "experiments.report_page": "crossover_jax.trainer.reporting.report_page",
    "experiments.compiled": "crossover_jax.compiled",
    "experiments.operations": "crossover_jax.traced",
    "experiments.intervals": "crossover_jax.trainer.reporting.intervals",
    "experiments.launch.local": "crossover_jax.trainer.launch.local",
    "experiments.trials": "benchmarks.faults",
    "experiments.islands.faults": "benchmarks.faults.faults",
    "experiments.islands.fleet": "benchmarks.faults.fleet",
    "experiments.islands.hooks": "benchmarks.faults.hooks",
    "experiments.islands.links": "benchmarks.faults.links",
    "experiments.islands.measures": "benchmarks.faults.measures",
    "experiments.islands.nobody_waits": "benchmarks.faults.nobody_waits",
    "experiments.islands.picture": "benchmarks.faults.picture",
    "experiments.islands.storm": "benchmarks.faults.storm",
    "experiments.islands.watcher": "benchmarks.faults.watcher",
}


def new_path(name: str) -> str | None:
    """Today's path of the module that was called `name`; None if it has not moved.

    >>> new_path("experiments.data.prepare"), new_path("experiments.sweep")
    ('crossover_jax.trainer.data.prepare', None)
    """
    for old, new in MOVED.items():
        if name == old or name.startswith(f"{old}."):
            return new + name.removeprefix(old)
    return None


class _Forwarder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Finds modules by their old paths. Both paths give the same object, so flags and classes exist only once."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        del path, target
        new = new_path(fullname)
        found = None if new is None else importlib.util.find_spec(new)
        if found is None:
            return None
        return importlib.machinery.ModuleSpec(fullname, self, origin=found.origin, loader_state=new)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        old, new = module.__name__, module.__spec__.loader_state
        sys.modules[old] = importlib.import_module(new)
        # Importing a submodule binds its name in the package again, which would replace a function of that name.
        for name in [name for name in sys.modules if name.startswith(f"{new}.")]:
            sys.modules[old + name.removeprefix(new)] = sys.modules[name]

    def get_code(self, fullname: str) -> CodeType:
        """What `python -m` runs."""
        source = f"import runpy; runpy.run_module({new_path(fullname)!r}, run_name='__main__', alter_sys=True)"
        return compile(source, fullname, "exec")


def install() -> None:
    """Serve the old paths from now on."""
    if not any(isinstance(finder, _Forwarder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Forwarder())
