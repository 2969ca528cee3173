"""Installs import hooks that keep the old paths of moved modules, and of moved names, working.

`MOVED` lists the modules and `NAMES` the names. After `install`, importing an old path gives the current module, and
`python -m` runs it.
"""

import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import pkgutil
import sys
from collections.abc import Sequence
from types import CodeType, ModuleType
from typing import Any

from crossover_jax.deprecated import warn

# Old path -> current path. The entry for a package also covers its submodules.
MOVED = {
    "experiments.processes": "crossover_jax.trainer.processes",
    "experiments.models": "crossover_jax.trainer.models",
    "experiments.data": "crossover_jax.trainer.data",
    "experiments.flags": "crossover_jax.trainer.cli.flags",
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
    "experiments.others": "crossover_jax.trainer.core.baselines",
    "experiments.optimizers": "crossover_jax.trainer.core.optimizers",
    "experiments.step": "crossover_jax.trainer.core.step",
    "experiments.evaluate": "crossover_jax.trainer.core.evaluate",
    "experiments.program": "crossover_jax.trainer.core.program",
    "experiments.settings": "crossover_jax.trainer.settings.checks",
    "experiments.islands.program": "crossover_jax.trainer.islands.program",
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
    "experiments.compiled": "crossover_jax.costs.compiled",
    "experiments.operations": "crossover_jax.costs.traced",
    "experiments.intervals": "crossover_jax.trainer.reporting.intervals",
    "experiments.launch.local": "crossover_jax.trainer.launch.local",
    "experiments.crash_test": "benchmarks.faults.crash",
    "experiments.resize_test": "experiments.resize",
    "experiments.trials.resize": "experiments.resize",
    "experiments.trials": "benchmarks.faults",
    "experiments.islands.faults": "benchmarks.faults.faults",
    "experiments.islands.fleet": "benchmarks.faults.fleet",
    "experiments.islands.hooks": "benchmarks.faults.hooks",
    "experiments.islands.links": "benchmarks.faults.links",
    "experiments.islands.measures": "benchmarks.faults.measures",
    "experiments.islands.picture": "benchmarks.faults.picture",
    "experiments.islands.storm": "benchmarks.faults.storm",
    "experiments.islands.watcher": "benchmarks.faults.watcher",
    "crossover_jax.trainer.huggingface.causal_lm": "crossover_jax.trainer.models.language.causal_lm",
    "crossover_jax.trainer.huggingface.attention": "crossover_jax.trainer.models.language.attention",
    "crossover_jax.trainer.huggingface.rope": "crossover_jax.trainer.models.language.rope",
    "crossover_jax.trainer.huggingface.cross_entropy": "crossover_jax.trainer.models.language.cross_entropy",
    "crossover_jax.trainer.huggingface.sampling": "crossover_jax.trainer.models.language.sampling",
    "crossover_jax.trainer.huggingface.architecture": "crossover_jax.trainer.models.language.architecture",
    "crossover_jax.trainer.huggingface.fields": "crossover_jax.trainer.models.language.fields",
    "crossover_jax.deprecated.calls": "crossover_jax._base.old_calls",
    "crossover_jax.trainer.core.settings": "crossover_jax.trainer.settings.checks",
    "crossover_jax.trainer.core.convolutions": "crossover_jax._jaxpr.convolutions",
    "crossover_jax.trainer.core.recipe": "crossover_jax.trainer.core.definitions",
    "crossover_jax.trainer.core.sizes": "crossover_jax.trainer.settings.sizes",
    "crossover_jax.trainer.core.link": "crossover_jax.trainer.settings.link",
    "crossover_jax.trainer.planning.devices": "crossover_jax.trainer.settings.devices",
    "crossover_jax.trainer.planning.layout": "crossover_jax.trainer.settings.layout",
    "crossover_jax.trainer.planning.fitting": "crossover_jax.trainer.settings.fitting",
    "crossover_jax.trainer.planning.few_examples": "crossover_jax.trainer.settings.fitting",
    "crossover_jax.trainer.config_files": "crossover_jax.trainer.settings.files",
    "crossover_jax.trainer.flags": "crossover_jax.trainer.cli.flags",
    "crossover_jax.trainer.island_flags": "crossover_jax.trainer.cli.island_flags",
    "crossover_jax.trainer.parsing": "crossover_jax.trainer.cli.parsing",
    "crossover_jax.trainer.core.island_program": "crossover_jax.trainer.islands.program",
    "crossover_jax.trainer.data.documents.split_names": "crossover_jax.trainer.data.split_names",
    "crossover_jax.trainer.data.images.split_names": "crossover_jax.trainer.data.split_names",
    "crossover_jax.trainer.island_joining": "crossover_jax.trainer.islands.joining",
    "crossover_jax.trainer.core.others": "crossover_jax.trainer.core.baselines",
    "crossover_jax.trainer.core.totals": "crossover_jax.trainer.core.metric_sums",
    "crossover_jax.trainer.tasks.gathers": "crossover_jax.workers.gathers",
    "crossover_jax.workers.handover": "crossover_jax.workers.synchronization",
    "crossover_jax._jaxpr.agreement": "crossover_jax._jaxpr.shared_state",
    "crossover_jax._jaxpr.rows": "crossover_jax._jaxpr.batch_coupling",
    "crossover_jax._jaxpr.pauses": "crossover_jax._jaxpr.accumulation",
    "crossover_jax.exchange.owners": "crossover_jax.exchange.quantized_allreduce",
    "crossover_jax.islands.lifecycle.lag": "crossover_jax.islands.lifecycle.watchdog",
    "crossover_jax.trainer.launch.announcement": "crossover_jax.trainer.launch.local",
    "crossover_jax.trainer.settings.dry_run": "crossover_jax.trainer.dry_run",
}
# A subfolder of `islands` -> its modules that were directly in `islands` up to version 0.6.
ISLANDS_FOLDERS = {
    "network": "keys roster stream transport validity",
    "protocol": "clock heads layout lineage links",
    "transfer": "boxes handover hosts state",
    "membership": "census discovery members node",
    "lifecycle": "comparing ending joining lag spreading",
    "gossip": "coding ledger payload peers reference sweep",
}
ISLANDS_MODULES = {
    name: f"crossover_jax.islands.{folder}.{name}"
    for folder, names in ISLANDS_FOLDERS.items()
    for name in names.split()
}
MOVED |= {f"crossover_jax.islands.{name}": path for name, path in ISLANDS_MODULES.items()}


def _map_names(module: str, names: str = "", **renamed: str) -> dict[str, str]:
    """Map old names to their current dotted paths in `module`.

    `names` lists the unchanged names, separated by spaces. Renamed ones are passed as `old="new"`.
    """
    new_names = {name: name for name in names.split()} | renamed
    return {old: f"{module}.{new}" for old, new in new_names.items()}


# Old path of a module -> the names that have left it -> today's path of each.
NAMES = {
    "crossover_jax.islands": ISLANDS_MODULES,
    "experiments.algorithms": _map_names("crossover_jax.trainer.core.optimizers", "make_optimizer make_schedule")
    | _map_names("crossover_jax.trainer.settings.checks", "require_known"),
    **dict.fromkeys(
        ["experiments.checkpoint", "crossover_jax.trainer.checkpoints", "crossover_jax.trainer.checkpoints.reading"],
        _map_names("crossover_jax.trainer.checkpoints.reading", read_record="read_metadata"),
    ),
    "experiments.evaluate": _map_names("crossover_jax.trainer.core.classifier", "Predict make_evaluate on_split"),
    "crossover_jax.trainer.core.evaluate": _map_names(
        "crossover_jax.trainer.core.classifier", "Predict make_evaluate on_split"
    ),
    "experiments.export": _map_names("crossover_jax.trainer.reporting.card", "config_text how_to_call versions_table"),
    "experiments.island": _map_names(
        "crossover_jax.trainer.cli.island_flags",
        "ADVERTISE BIND FOUND KEYS NAME PACE_MS PATIENCE PLAIN_TEXT ROSTER STEP_LOG TIMEOUT",
    ),
    "experiments.launch.local": _map_names("crossover_jax.trainer.launch.shrinking", "Shape shrunk"),
    "experiments.processes": _map_names("crossover_jax.trainer.processes.join", "was_launched"),
    "experiments.program": _map_names(
        "crossover_jax.trainer.settings.checks",
        "check_settings device_counts exchange_digests fingerprint flat_settings versions",
        settings="run_identity",
    )
    | _map_names("crossover_jax.trainer.tasks.builtin", "load_data make_apply normalised"),
    "experiments.report": _map_names("crossover_jax.trainer.reporting.curves", "draw_curves image_curves text_curves"),
    "experiments.resume": _map_names("crossover_jax.trainer.settings.checks", settings_of="as_json"),
    "experiments.sweep": _map_names("crossover_jax.trainer.files.csv_rows", "read")
    | _map_names(
        "experiments.studies.study",
        "Arm FIRST_TUNING_SEED HELD_OUT TUNING WIDER grid_of",
        chosen="select_arms",
        config_of="run_config",
        missing="missing_runs",
        tuned="tuning_scores",
    ),
    "experiments.train": _map_names(
        "crossover_jax.trainer.cli.flags",
        "ALLOW_CONFIG_CHANGE CONFIG COORDINATOR DEFAULT_CONFIG DISTRIBUTED HEARTBEAT_TIMEOUT INITIALIZATION_TIMEOUT "
        "NUM_PROCESSES PROCESS_ID RESUME_WORKERS WORKDIR parse_flags",
    )
    | _map_names("crossover_jax.trainer.loop", "goodness is_due"),
    "crossover_jax.trainer.core.recipe": _map_names(
        "crossover_jax.trainer.core.definitions", Recipe="AlgorithmDefinition", user_recipe="user_algorithm"
    ),
    "crossover_jax.trainer.core.algorithms": _map_names(
        "crossover_jax.trainer.core.algorithms", Recipe="AlgorithmDefinition", recipe_of="algorithm_definition"
    ),
    "crossover_jax.trainer.parsing": _map_names("crossover_jax.trainer.settings.loading", "CONFIGS MAY_BE_NONE"),
    "crossover_jax.trainer.train": _map_names("crossover_jax.trainer.cli.train", "main new_workdir"),
    "crossover_jax.trainer.island": _map_names("crossover_jax.trainer.cli.island", "main settings_of_flags"),
}


def new_path(name: str) -> str | None:
    """Return the current import path of the module that was called `name`, or None if it has not moved.

    >>> new_path("experiments.data.prepare"), new_path("experiments.sweep")
    ('crossover_jax.trainer.data.prepare', None)
    """
    for old, new in MOVED.items():
        if name == old or name.startswith(f"{old}."):
            return new + name.removeprefix(old)
    return None


def _forward_names(old: str, module: ModuleType) -> None:
    """Give `module` a `__getattr__` that resolves, with a warning, the names that have moved out of the path `old`."""
    if old not in NAMES:
        return
    previous_getattr = vars(module).get("__getattr__")  # set if the module has another old path too

    def forwarded(name: str) -> Any:
        if name not in NAMES[old]:
            if previous_getattr is not None:
                return previous_getattr(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        warn(f"`{old}.{name}` has moved: use `{NAMES[old][name]}`.")
        return pkgutil.resolve_name(NAMES[old][name])

    vars(module)["__getattr__"] = forwarded


class _WithOldNames(importlib.machinery.SourceFileLoader):
    """Loads a module that has not moved itself, and forwards the names that have moved out of it."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _forward_names(module.__name__, module)


class _Forwarder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Finds modules by their old paths. Both paths give the same object, so flags and classes exist only once."""

    def __init__(self, package: str):
        self.package = package

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if not fullname.startswith(f"{self.package}."):
            return None
        new = new_path(fullname)
        if new is not None:
            spec = importlib.util.find_spec(new)
            if spec is None:
                return None
            return importlib.machinery.ModuleSpec(fullname, self, origin=spec.origin, loader_state=new)
        if fullname in NAMES:
            spec = importlib.machinery.PathFinder.find_spec(fullname, path, target)
            if spec is not None and spec.origin is not None:
                spec.loader = _WithOldNames(fullname, spec.origin)
            return spec
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        old, new = module.__name__, module.__spec__.loader_state
        importlib.import_module(new)
        # Alias the loaded submodules too. Importing one by its old path would set it as an attribute of the package
        # again, and so replace any function of the same name.
        for name in [name for name in sys.modules if name == new or name.startswith(f"{new}.")]:
            alias = old + name.removeprefix(new)
            sys.modules[alias] = sys.modules[name]
            _forward_names(alias, sys.modules[name])

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that `python -m` runs for an old path, which runs the current module."""
        source = f"import runpy; runpy.run_module({new_path(fullname)!r}, run_name='__main__', alter_sys=True)"
        return compile(source, fullname, "exec")


class _OutsideOfAClone(importlib.abc.MetaPathFinder):
    """Provides empty parent packages for the old paths, since only a clone has the folder `experiments`."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        del path, target
        if any(old.startswith(f"{fullname}.") for old in MOVED):
            return importlib.machinery.ModuleSpec(fullname, None, is_package=True)
        return None


def install(package: str = "experiments") -> None:
    """Install the import hook for the old module paths in `package`.

    Each package gets its own hook, because users may have an unrelated package named `experiments`.
    """
    if not any(isinstance(finder, _Forwarder) and finder.package == package for finder in sys.meta_path):
        sys.meta_path.insert(0, _Forwarder(package))
        if package == "experiments":
            sys.meta_path.append(_OutsideOfAClone())
