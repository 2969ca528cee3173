"""Rebuilds the config and the task of a stored run on any machine, loading no more than the caller needs."""

import dataclasses
import os
from functools import partial

import jax
import ml_collections

from crossover_jax.trainer import data, models, processes, tasks, user_code
from crossover_jax.trainer.checkpoints import project
from crossover_jax.trainer.checkpoints.project import CODE_KEYS
from crossover_jax.trainer.configs.config import Setting, set_basis, setting
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.models.language import target
from crossover_jax.trainer.quoting import one_line
from crossover_jax.trainer.settings.checks import config_of
from crossover_jax.trainer.task import Task, get_language_model
from crossover_jax.trainer.tasks.fingerprint import changed_fields, compute_fingerprint, describe_change
from crossover_jax.trainer.tasks.kinds import without_user_task
from crossover_jax.trainer.tasks.variables import by_name, first_variables

OTHER_DATA = "the files have changed, or this version reads them otherwise than the one that began the run"
INPUT_ERRORS = (ValueError, OSError, data.DataMissing)  # of code or data that are gone, changed or refused
DEVICE_SPECIFIC_KEYS = ("model.options.attention",)  # this machine may lack the kernel


class OtherData(ValueError):
    """The data that are read now are not those of the stored run."""


def rebuild_config(
    record: Record, *, base: str | None = None, data_dir: str | None = None, no_user_code: bool = False
) -> ml_collections.ConfigDict:
    """Rebuild a run's config from a checkpoint's record, without the BatchNorm groups that only training needs.

    `base` and `data_dir` say where the model that it began from and its data are now. With `no_user_code`, the
    config cannot import the run's own task, algorithm or optimizer.

    >>> config = rebuild_config(Record({"seed": 3, "model.options.bn_groups": 8}, {}, "mnist"))
    >>> config.seed, config.model.options.bn_groups
    (3, 1)
    """
    config = config_of({key: value for key, value in record.config.items() if key not in DEVICE_SPECIFIC_KEYS})
    if "bn_groups" in config.model.options:
        config.model.options.bn_groups = 1
    _resolve_paths(config, record, imports=not no_user_code)
    if data_dir is not None:
        config.dataset.data_dir = _for_task(config, "dataset.data_dir", data_dir)
    if base is not None:
        if config.model.name in models.MODELS:
            raise ValueError(f"`--base` must be left out for a run that began from no given model, got {base}.")
        if os.fspath(base) != config.model.name:
            config.model.revision = None
        config.model.name = _for_task(config, "model.name", base)
    for key in CODE_KEYS:
        if no_user_code and user_code.needs_import(config[key]):
            processes.say(f"--no_user_code: going by the run's config, without its {key} {one_line(config[key])}")
            config[key] = f"{user_code.FORBIDDEN_PREFIX}{config[key]}>"
    set_basis(config, roles=record.model.roles, stored=record.config)
    return config.lock()


def announce_import(name: str | None, key: str) -> None:
    """Tell the user that a run's own Python code is about to be imported, since the run may be someone else's."""
    if name is not None and user_code.needs_import(name):
        source = one_line(user_code.split(name, key)[0])
        processes.say(f"importing {source}, the Python code of the run's {key}; --no_user_code forbids that")


def admit_stored_code(config: ml_collections.ConfigDict, *, no_user_code: bool) -> None:
    """Refuse all of a run's code, or else name that which no flag or argument names.

    The refusal ignores who set a key, since a stranger's files would be the witness.
    """
    for key in CODE_KEYS:
        name = config[key]
        if no_user_code and user_code.needs_import(name):
            user_code.load(f"{user_code.FORBIDDEN_PREFIX}{name}>", key)  # raises
        if setting(config, key).rank < Setting(name).rank:
            announce_import(name, key)


def is_available(name: str | None) -> bool:
    """Whether a stored task or algorithm can be rebuilt: it is built in, is in a file, or was passed as an object."""
    return name is None or isinstance(name, user_code.ObjectName) or not user_code.is_in_no_file(name)


def task_with_data(record: Record, config: ml_collections.ConfigDict, *, any_data: bool = False) -> Task:
    """Rebuild a stored run's task, with its data.

    Raises `ValueError` and `DataMissing` unless the frozen weights and, without `any_data`, the data are the run's.
    """
    task = make_task(record, config)
    require_same_frozen(record, config, task)
    if not any_data:
        require_same_data(record, config, task)
    return task


def task_without_data(
    record: Record, config: ml_collections.ConfigDict, *, with_frozen: bool, is_optional: bool = False
) -> Task | None:
    """Rebuild a stored run's task, without loading its data where that is possible.

    Returns None if the run got the task as a Python object, and it is no language task. A task that `is_optional` is
    treated likewise if it cannot be built, as when it needs data that are gone.

    A language model's weights are not downloaded, unless they are frozen and the caller needs them.
    """
    facts = record.model.language
    if not is_available(config.task):
        if facts is None:
            return None
        config = without_user_task(config)
    announce_import(config.task, "task")
    kind = _get_task_kind(config)
    if not kind.is_language_model:
        try:
            task = make_task(record, config, with_data=kind.needs_data)
            if kind.needs_data:
                require_same_data(record, config, task)
            _require_stored_state(record, task)
        except INPUT_ERRORS as error:
            if not is_optional:
                raise
            processes.say(f"WARNING: going on without the run's task, which cannot be rebuilt: {error}")
            return (
                None if facts is None else task_without_data(record, without_user_task(config), with_frozen=with_frozen)
            )
        require_same_frozen(record, config, task)
        _warn_of_other_task(record, config.task, task)
        return task

    # A language model: build the task from shapes first, and load frozen weights only if they are needed.
    with target.planning(target.current()):
        task = make_task(record, config, with_data=False)
    if task.frozen is not None and (with_frozen or get_language_model(task).source.stored):
        task = make_task(record, config, with_data=False)
        require_same_frozen(record, config, task)
    if facts is None:
        return task
    language_model = get_language_model(task)
    tokenizer = language_model.source.tokenizer
    end_of_turn = facts.get("end_of_turn")
    if end_of_turn in tokenizer.eos_ids and tokenizer.end_of_turn_id not in (None, end_of_turn):  # the run replaced it
        language_model = language_model.with_tokenizer(tokenizer.with_end_of_turn(end_of_turn))
    if language_model.source.tokenizer.meaning != facts["tokenizer"]:
        processes.say(f"WARNING: {config.model.name} has another tokenizer or chat template than the run trained with.")
    from crossover_jax.trainer.tasks.language import LanguageTask, export_files  # slow to import

    assert isinstance(task, LanguageTask)
    return dataclasses.replace(
        task, model=language_model, export=partial(export_files, language_model, has_chats=facts["has_chats"])
    )


def _require_stored_state(record: Record, task: Task) -> None:
    """Raise `ValueError` if the task has a model state that the checkpoint lacks, as weights that it writes."""
    state = by_name({"model_state": jax.eval_shape(partial(first_variables, task, 0)).state})
    if record.leaves and (missing := state.keys() - record.leaves.keys()):
        raise ValueError(f"the task must have the model state of the checkpoint, got {min(missing)} besides.")


def require_same_frozen(record: Record, config: ml_collections.ConfigDict, task: Task) -> None:
    """Raise `ValueError` if the task's frozen weights are not those that the run was trained on."""
    for digest in tasks.frozen_digests(task):
        # The digest of the frozen weights comes first in the list of data digests.
        was = record.data.partition(", ")[0]
        if digest != was:
            advice = (
                "" if get_language_model(task) is None else ", or name it by --base=FOLDER or --base=OWNER/MODEL@COMMIT"
            )
            raise ValueError(
                f"{config.task or config.model.name} must have the weights that the run was trained on, {was}, got "
                f"{digest}: put the original back{advice}."
            )


def require_same_data(record: Record, config: ml_collections.ConfigDict, task: Task) -> None:
    """Raise `OtherData` if the task's data are not those of the run."""
    digests = tasks.digests(task)
    record = with_comparable_data(record, config, task)
    if digests == record.data:
        return
    if tasks.get_task_kind(config).is_user_code:
        raise OtherData(
            f"{config.task} must give the data of the run, {record.data}, got {digests}: draw random data and splits "
            "from a fixed seed."
        )
    raise OtherData(
        f"`--data_dir` must hold the data of the run, {record.data}, got {digests} in {config.dataset.data_dir} "
        f"({OTHER_DATA}): name the folder that it was trained from."
    )


def with_comparable_data(record: Record, config: ml_collections.ConfigDict, task: Task) -> Record:
    """Mark the record's digests if the task scales pixels that the run did not, since digests cover only the files."""
    if record.model.scales_pixels or tasks.get_task_kind(config).data_settings(task).get("dataset.pixel_range") is None:
        return record
    return record._replace(data=f"{record.data} with unscaled pixels")


def _warn_of_other_task(record: Record, name: str, task: Task) -> None:
    """Warn if the task's loss, classes or evaluation data have changed since the checkpoint."""
    before = record.fingerprint
    if before is None or task.language_model is not None:  # a language model's trace varies between machines
        return
    now = compute_fingerprint(task, before["rows"], augments=False)
    if fields := [field for field in changed_fields(before, now) if field in ("loss", "classes", "eval_data")]:
        processes.say(f"WARNING: {describe_change(name, fields, before, now)} The export uses the new one.")


def _get_task_kind(config: ml_collections.ConfigDict) -> tasks.Kind:
    """Return the config's kind of task, and advise `--base` if its pretrained model cannot be found."""
    try:
        return tasks.get_task_kind(config)
    except ValueError as error:
        raise ValueError(f"The run began from {config.model.name}; --base names it if it has moved. {error}") from None


def make_task(record: Record, config: ml_collections.ConfigDict, *, with_data: bool = True) -> Task:
    """Build a stored run's task. The user's code runs in its project's folder, where it may open files."""
    name, path = record.config.get("task"), project.list_paths(record.config).get("task")
    folder = None
    if user_code.needs_import(config.task) and name is not None:
        found = project.find_folder(record.project, record.location, path) if path else None
        if config.task in (name, project.join_folder(found or "", "task", name)):  # else --task has replaced it
            folder = found or record.project.directory
    with project.working_in(folder, imports=True):
        return tasks.make_task(config, with_data=with_data)


def _for_task(config: ml_collections.ConfigDict, key: str, value: str | os.PathLike) -> str:
    """Return a flag's path so that it stays valid for a user's task, which may run in another folder."""
    path = project.list_paths({key: os.fspath(value)}).get(key)
    return os.path.abspath(path) if config.task and path and project.list_matches(os.curdir, path) else os.fspath(value)


def _resolve_paths(config: ml_collections.ConfigDict, record: Record, *, imports: bool) -> None:
    """Make the relative paths of a run's config valid in the current folder. With `imports`, so are its modules."""
    for key, path in project.list_paths(record.config).items():
        folder = project.find_folder(record.project, record.location, path)
        if folder is not None and folder != os.getcwd():
            config.update_from_flattened_dict({key: project.join_folder(folder, key, config[key])})
            if imports and key in CODE_KEYS:
                user_code.add_to_path(folder)
