"""Completes a command line by the run in its --workdir, so that `train --workdir=RUN` resumes any run.

A run's command is in its origins.json from the start, and from its first checkpoint on also in its config.json.
`load_command` is called before the processes have joined, so it must not start JAX.
"""

import contextlib
import json
import os
import pathlib
import socket
import sys
import tempfile
from collections.abc import Iterator, Mapping, Set
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from crossover_jax._base.extensions import INSTALLED
from crossover_jax.commands.plain_flags import PLAIN_FLAGS, format_flag
from crossover_jax.migrations.configs import migrate_origins
from crossover_jax.trainer import checkpoints, processes, tasks, user_code
from crossover_jax.trainer.checkpoints import hosts, project
from crossover_jax.trainer.checkpoints.folders import FOLDER
from crossover_jax.trainer.configs.config import basis, given_values, set_basis, setting
from crossover_jax.trainer.configs.keys import KEYS
from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.record import Project
from crossover_jax.trainer.files.workdir import CONFIG, HOST, METRICS, ORIGINS, require_outside_checkpoints
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.settings import files
from crossover_jax.trainer.settings.checks import complete_recorded_values
from crossover_jax.trainer.settings.flags import load_flags
from crossover_jax.trainer.settings.loading import LoadedConfig, Overrides, mark_stored_code
from crossover_jax.trainer.settings.origins import list_given_values

SUBJECT_KEYS = ("task", "model.name", "dataset.name")
# A folder with one of these holds a run, an export, or the results of an extension.
RESULTS = (METRICS, CONFIG, *(name for extension in INSTALLED for name in extension.results))


class StoredCommand(NamedTuple):
    """What a run's folder says about its command."""

    file: str | None  # the name of the file to load it from; None if only its checkpoints have its config
    has_checkpoints: bool
    given: Mapping[str, Any] | None = None  # what the user had set; None without an origins.json
    preset: str | None = None
    project: Project | None = None
    was_refused: bool = False  # whether its set-up has failed, so that the next command may be a correction


def load_command(source: str | None, overrides: Overrides, workdir: str | None) -> LoadedConfig:
    """Load the config of `train`'s flags. What they leave out of a stored run's command is taken from that run."""
    if workdir is None:
        return load_flags(source, overrides)
    root = run_path("workdir", workdir)
    is_alone = source is None and not overrides
    stored = _read_command(root)
    if stored is None and is_alone:
        _require_no_results(root)
    # Without origins, a command that names its own task or model is taken to be complete.
    has_subject = any(_key_of(name) in SUBJECT_KEYS for name, _ in overrides)
    if stored is None or source not in (None, stored.preset) or (stored.given is None and has_subject):
        return load_flags(source, overrides, workdir)
    if not stored.has_checkpoints and not is_alone and _replaces_run(stored, overrides):
        return load_flags(source, overrides)
    with contextlib.suppress(ValueError):  # some flags make sense only beside the stored ones
        repeated = load_flags(source, overrides, workdir)
        has_same_preset = basis(repeated.config).preset == stored.preset
        is_repeated = _repeats_run((stored.given or {}).keys(), given_values(repeated.config).keys())
        if stored.given is not None and has_same_preset and is_repeated and not is_alone:
            return repeated
    with _command_file(stored, root) as path:
        loaded = _complete_command(stored, path, overrides, root)
    kept = {key: value for key, value in given_values(loaded.config).items() if setting(loaded.config, key).depth}
    if kept and not stored.has_checkpoints:
        words = ", ".join(f"{key}={value}" for key, value in kept.items())
        print(for_terminal(f"note: the run in {workdir} keeps what its first command set: {words}"), file=sys.stderr)
    return loaded


def receive_command(workdir: str) -> bool:
    """Give a new host of a run without a shared folder the run's command. Return whether this process has got it."""
    root = run_path("workdir", workdir)
    has_command = is_bucket(root) or _read_command(root) is not None
    if processes.any_process(not has_command):
        hosts.share_command(pathlib.Path(root), has_command=has_command)
    return not has_command and _read_command(root) is not None


def require_visible_run(config: ConfigDict, workdir: str) -> None:
    """Raise if one process has taken its command from the run in `workdir`, and another cannot see that run."""
    if processes.any_process(basis(config).directory is not None):
        with processes.agreement():
            if basis(config).directory is None and _read_command(run_path("workdir", workdir)) is None:
                raise ValueError(
                    f"`--workdir` must be a folder that all hosts share, got {workdir}, where the host "
                    f"{socket.gethostname()} cannot see the run that others see: mount that folder there."
                )


@contextlib.contextmanager
def _command_file(stored: StoredCommand, root: RunPath) -> Iterator[pathlib.Path]:
    """Provide a local file with the run's command, which is written from a checkpoint if the run has none."""
    if stored.file is not None:
        yield (cache.ensure_local("--workdir", root, [CONFIG, ORIGINS]) / stored.file).absolute()
        return
    record = checkpoints.load_newest_record(root)
    assert record is not None
    with tempfile.TemporaryDirectory() as folder:
        path = pathlib.Path(folder, CONFIG)
        path.write_text(json.dumps(complete_recorded_values(record.run_config)))
        yield path


def _complete_command(stored: StoredCommand, path: pathlib.Path, overrides: Overrides, root: RunPath) -> LoadedConfig:
    """Load the stored command with the overrides. Its relative paths start at `basis(config).directory`."""
    values = files.read(path)
    if "base" in values:  # it would be imported before anything is known to be trusted
        raise ValueError(f"{path} must be as its run wrote it, got a `base`: remove that, or pass it as --config.")
    if stored.file == ORIGINS:
        values = {key: values.get(f"keys.{key}.value") for key in (*project.PATH_KEYS, "dataset.name")}
    inherited = {key: value for key, value in values.items() if key not in map(_key_of, dict(overrides))}
    home, elsewhere = _locate_files(inherited, stored.project or _read_project(root), root)
    overrides = [(name, _relative_to(home, _key_of(name), value)) for name, value in overrides]
    with project.working_in(home, imports=False):  # the model's and the data's files decide the preset
        loaded = load_flags(os.fspath(path), [*elsewhere, *overrides])
    set_basis(loaded.config, directory=home)
    mark_stored_code(loaded.config, named=[_key_of(name) for name, _ in overrides])
    return loaded


def _locate_files(values: Mapping[str, Any], started: Project, root: RunPath) -> tuple[str, Overrides]:
    """Return the folder in which a stored config's paths are valid, and new values for those that lie elsewhere."""
    paths = project.list_paths(values)
    if values.get("task") and values.get("dataset.name") != tasks.FILES:  # the task may have no use for this default
        paths.pop("dataset.data_dir", None)
    folders = {key: folder for key, path in paths.items() if (folder := project.find_folder(started, root, path))}
    # An installed task may still open files by relative paths.
    of_task = [folders.get("task") or started.directory or ""] if values.get("task") else []
    home = next((folder for folder in (*of_task, *folders.values()) if os.path.isdir(folder)), os.getcwd())
    for key, folder in folders.items():
        if not project.list_matches(folder, paths[key]):
            raise ValueError(
                f"`config.{key}` of the run in {root} must exist, got {values[key]} in {folder}, which is gone: put it "
                f"back, or name it by {format_flag(key)}."
            )
    return home, [(key, project.join_folder(folders[key], key, values[key])) for key in folders if folders[key] != home]


def _key_of(name: str) -> str:
    """Return the first config key that an override sets."""
    return PLAIN_FLAGS[name].keys[0] if name in PLAIN_FLAGS else name


def _relative_to(home: str, key: str, value: Any) -> Any:
    """Return a flag's value so that a path, which starts at the current folder, names the same file from `home`."""
    path = project.list_paths({key: value}).get(key)
    if path is None or home == os.getcwd() or not project.list_matches(os.getcwd(), path):
        return value
    if key in user_code.CODE_KEYS and not path.endswith(".py"):  # a module, which `home` must not shadow
        user_code.add_to_path(os.getcwd())
    return os.path.normpath(project.join_folder(os.getcwd(), key, value)).removeprefix(os.path.join(home, ""))


def _repeats_run(stored: Set[str], given: Set[str]) -> bool:
    """Return whether a command is the run's own, but for switches such as `early_stopping` that it may turn off."""
    switches = {name for name, key in KEYS.items() if key.on_resume == "free" and not name.startswith("dataset.")}
    return stored - given <= (switches if given else set())


def _replaces_run(stored: StoredCommand, overrides: Overrides) -> bool:
    """Return whether a command replaces one that has trained nothing: it corrects that, or has another model."""
    given = stored.given or {}
    subject = {key: value for name, value in overrides if (key := _key_of(name)) in SUBJECT_KEYS}
    return stored.was_refused or any(value not in (given.get(key), tasks.FILES) for key, value in subject.items())


def _read_command(root: RunPath) -> StoredCommand | None:
    """Read what the run in `root` has stored of its command. None if there is nothing to resume."""
    stored = None
    # After a fault of a file or of any storage client, loading the command or opening the run reports it.
    with contextlib.suppress(Exception):
        has_checkpoints = (root / FOLDER).exists() and any(path.name.isdigit() for path in (root / FOLDER).iterdir())
        has_checkpoints |= (root / HOST).exists() and (root / CONFIG).exists()  # on the other hosts
        if has_checkpoints and (root / CONFIG).exists():
            stored = StoredCommand(CONFIG, has_checkpoints)
        elif has_checkpoints and not (root / ORIGINS).exists() and checkpoints.load_newest_record(root):
            return StoredCommand(None, has_checkpoints)
        origins = migrate_origins(json.loads((root / ORIGINS).read_text()))
        return StoredCommand(
            file=stored.file if stored else ORIGINS,
            has_checkpoints=has_checkpoints,
            given=list_given_values(origins),
            preset=origins["preset"],
            project=Project(**origins["project"]) if "project" in origins else None,
            was_refused=origins.get("was_refused", False),
        )
    return stored


def _read_project(root: RunPath) -> Project:
    """Return what the newest checkpoint says about the run's project."""
    record = checkpoints.load_newest_record(root)
    return record.project if record else Project()


def _require_no_results(root: RunPath) -> None:
    """Raise `ValueError` unless --workdir alone may begin a run of the default config in `root`, and say so."""
    try:
        found = [root / name for name in RESULTS if (root / name).exists()]
        if (root / FOLDER).exists() and checkpoints.steps(root):  # these refuse any config but their own
            return
    except Exception as error:  # of any storage client
        raise ValueError(f"`--workdir` must be a folder that can be read, got {root}: {error}") from error
    require_outside_checkpoints("--workdir", root)
    if found:
        raise ValueError(
            f"`--workdir` alone must name a run of `train` that has stored its command, or a new folder, got {root} "
            f"with {found[0]}: repeat the whole command, which for the defaults has --config=fashion_mnist."
        )
    host = socket.gethostname()
    print(for_terminal(f"note: {host} finds no run in {root}, so a new one takes the default config"), file=sys.stderr)
