"""The table of extensions: folders of this package that import the core, and that the core never imports.

The core reaches an extension only through its entry here, and works without any whose folder is missing. An entry
point is written "MODULE:NAME", and is imported when a user asks for it. Commands and config keys must be known before
that, so their files are read by themselves, without the package around them.
"""

import importlib.util
import pathlib
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import NamedTuple

PACKAGE = pathlib.Path(__file__).parents[1]


class Extension(NamedTuple):
    """The entry points of one extension. Paths are relative to its folder."""

    folder: pathlib.Path
    commands: str  # a file with `entries`, which takes the commands so far, and returns new ones and replacements
    keys: str | None = None  # a file with `extend`, which takes the config's keys and returns them with its own
    key_names: Sequence[str] = ()  # of these own keys, which every stored run has
    flags: str | None = None  # a file with `PLAIN`, the flags that stand for its keys, and other trainers' `FOREIGN`
    suggest: str | None = None  # takes a run's request, and returns it with values that suit the extension's keys
    functions: Mapping[str, str] = {}  # what it adds to `crossover_jax.trainer`, or replaces there
    checks: Mapping[str, str] = {}  # for `doctor`, by title; each takes this process's devices
    launch_files: str | None = None  # a folder, for `launch-files`
    results: Sequence[str] = ()  # names by which a folder is known to hold its results
    kinds: str | None = None  # a `Kinds` of `trainer/tasks/kinds.py`
    task_groups: Sequence[str] = ()  # its groups of keys that describe a task, as `model` and `dataset` do
    presets: Sequence[str] = ()  # shipped configs, which `modules` puts beside the core's
    modules: Mapping[str, str] = {}  # by a package of the core, the folder of the modules that it adds there

    def read(self, path: str) -> ModuleType:
        """Run one of its files of declarations, which may import only the core."""
        spec = importlib.util.spec_from_file_location(pathlib.PurePath(path).stem, self.folder / path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module


EXTENSIONS = (
    Extension(
        PACKAGE / "islands",
        commands="commands/declarations.py",
        keys="trainer/keys.py",
        key_names=("fitted", "weighting", "diloco.offload"),
        functions={
            "train_island": "crossover_jax.islands.trainer.train:train_island",
            "export": "crossover_jax.islands.trainer.export:export",
        },
        checks={"islands' outer step": "crossover_jax.islands.commands.outer_step:check"},
        launch_files="launch/templates",
        results=("roster",),
    ),
    Extension(PACKAGE / "sweeps", commands="declarations.py", results=("sweep.json",)),
    Extension(
        PACKAGE / "finetuning",
        commands="declarations.py",
        keys="keys.py",
        key_names=(
            *("dataset.recipe", "dataset.columns", "dataset.encoding", "dataset.classes", "dataset.pixel_range"),
            *("dataset.revision", "dataset.date", "model.revision", "model.base", "model.base_revision"),
            *("lora.rank", "lora.alpha", "lora.targets", "lora.check_end_of_turn"),
        ),
        flags="flags.py",
        suggest="crossover_jax.finetuning.suggestions:suggest",
        functions={
            "language_task": "crossover_jax.finetuning.tasks.language:language_task",
            "load_text": "crossover_jax.finetuning.tasks.text:load_text",
            "load_model": "crossover_jax.finetuning.exported_model:load_model",
        },
        kinds="crossover_jax.finetuning.kinds:KINDS",
        task_groups=("lora",),
        presets=("finetune", "images"),
        modules={"crossover_jax.trainer.configs": "configs", "crossover_jax.trainer.tasks": "public"},
    ),
)
INSTALLED = tuple(each for each in EXTENSIONS if (each.folder / each.commands).is_file())
MISSING_KEYS = tuple(name for each in EXTENSIONS if each not in INSTALLED for name in each.key_names)
ADDED_PRESETS = tuple(name for each in INSTALLED for name in each.presets)


def list_module_folders(package: str) -> list[str]:
    """List the folders in which extensions keep further modules of one of the core's packages."""
    return [str(each.folder / each.modules[package]) for each in INSTALLED if package in each.modules]
