"""Rebuilds the config and the task of a stored run on any machine, loading no more than the caller needs."""

import os
from collections.abc import Collection
from functools import partial
from typing import Any

import jax

from crossover_jax.trainer import data, models, processes, tasks, user_code
from crossover_jax.trainer.checkpoints import project
from crossover_jax.trainer.configs.config import basis, with_basis
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.data import acceptance
from crossover_jax.trainer.files import trust
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.models import target
from crossover_jax.trainer.settings.checks import complete_recorded_values, config_of
from crossover_jax.trainer.task import Task, get_language_model
from crossover_jax.trainer.tasks.fingerprint import changed_fields, compute_fingerprint
from crossover_jax.trainer.tasks.kinds import without_user_task
from crossover_jax.trainer.tasks.variables import by_name, first_variables
from crossover_jax.trainer.user_code import CODE_KEYS

OTHER_DATA = "the files have changed, or this version reads them otherwise than the one that began the run"
INPUT_ERRORS = (ValueError, OSError, data.DataMissing)  # of code or data that are gone, changed or refused
DEVICE_SPECIFIC_KEYS = ("model.options.attention",)  # this machine may lack the kernel
TRAINING_KEYS = (*DEVICE_SPECIFIC_KEYS, "model.options.bn_groups", "inner.fsdp", "inner.tensor")


class OtherData(ValueError):
    """The data that are read now are not those of the stored run."""


def rebuild_config(
    record: Record,
    *,
    base: str | None = None,
    data_dir: str | None = None,
    task: Any = None,
    algorithm: Any = None,
    trust_code: bool = False,
) -> Plan:
    """Rebuild a run's config from a checkpoint's record, without the BatchNorm groups that only training needs.

    `base` and `data_dir` say where the model that it began from and its data are now, and `task` and `algorithm`
    replace its own. Without `trust_code`, the config can import only that of the run's code which `files.trust` admits.

    >>> config = rebuild_config(Record({"seed": 3, "model.options.bn_groups": 8}, {}, "mnist"))
    >>> config.seed, config.model.options.bn_groups
    (3, 1)
    """
    values = {key: value for key, value in record.config.items() if key not in DEVICE_SPECIFIC_KEYS}
    values = complete_recorded_values(values)
    if "model.options.bn_groups" in values:
        values["model.options.bn_groups"] = 1
    values["dataset.accept"] = acceptance.extend(values["dataset.accept"], acceptance.ALL)  # the training is over
    folders = _find_folders(record)
    values |= {key: project.join_folder(each, key, values[key]) for key, each in folders.items() if each != os.getcwd()}
    named = {key: value for key, value in {"task": task, "algorithm": algorithm}.items() if value is not None}
    home = folders.get("task") or record.project.directory
    if task is not None and not _is_task_of_run(task, record, values["task"]):
        home = None
    for key in CODE_KEYS:
        if key in named:
            values[key] = user_code.name_for(named[key], key)
        elif user_code.needs_import(values[key], key):
            values[key] = _admit_code(values[key], key, folders.get(key), trust_code=trust_code)
    if data_dir is not None:
        values["dataset.data_dir"] = _for_task(values["task"], "dataset.data_dir", data_dir)
    if base is not None:
        if values["model.name"] in models.MODELS:
            raise ValueError(f"`--base` must be left out for a run that began from no given model, got {base}.")
        if os.fspath(base) != values["model.name"] and "model.revision" in values:
            values["model.revision"] = None
        values["model.name"] = _for_task(values["task"], "model.name", base)
    directory = home if user_code.needs_import(values["task"], "task") else None
    return with_basis(config_of(values), directory=directory, roles=record.model.roles, stored=record.config)


def _is_task_of_run(task: Any, record: Record, located: Any) -> bool:
    """Return whether the caller names the run's task: by its path from here, or by a name that means nothing here."""
    if not isinstance(task, str | os.PathLike):
        return False
    path = project.list_paths({"task": os.fspath(task)}).get("task")
    if task == record.config.get("task") and path and not project.list_matches(os.curdir, path):
        return True
    return task == located and user_code.split(located)[0].endswith(".py")


def _admit_code(name: str, key: str, folder: str | None, *, trust_code: bool) -> str:
    """Make the run's code, whose project is `folder`, importable if it is trusted. Return the name to load."""
    unknown = None if trust_code else trust.admit(user_code.split(name, key)[0], key, folder or os.getcwd())
    if unknown is not None:
        processes.say(f"note: going by the run's config alone. {user_code.make_untrusted_error(key, unknown)}")
        return f"{user_code.UNTRUSTED_PREFIX}{unknown}>"
    if folder is not None:
        user_code.add_to_path(folder)
    return name


def is_available(name: str | None) -> bool:
    """Whether a stored task or algorithm can be rebuilt: it is built in, is in a file, or was passed as an object."""
    return name is None or isinstance(name, user_code.ObjectName) or not user_code.is_in_no_file(name)


def task_with_data(record: Record, config: Plan, *, any_data: bool = False) -> Task:
    """Rebuild a stored run's task, with its data.

    Raises `ValueError` and `DataMissing` unless the frozen weights and, without `any_data`, the data are the run's.
    """
    task = make_task(config)
    require_same_frozen(record, config, task)
    if not any_data:
        require_same_data(record, config, task)
    return task


def task_without_data(
    record: Record,
    config: Plan,
    *,
    with_frozen: bool,
    is_optional: bool = False,
    allow: Collection[str] = (),
) -> Task | None:
    """Rebuild a stored run's task, without loading its data where that is possible.

    Returns None if the run got the task as a Python object, and it is no language task. A task that `is_optional` is
    treated likewise if it cannot be built, as when it needs data that are gone.

    A language model's weights are not downloaded, unless they are frozen and the caller needs them. Raises `ValueError`
    if the task or the tokenizer is not the run's, unless `allow` has "task" or "tokenizer".
    """
    facts = record.model.language
    if not is_available(config.task):
        if facts is None:
            return None
        config = without_user_task(config)
    kind = _get_task_kind(config)
    if not kind.is_language_model:
        try:
            task = make_task(config, with_data=kind.needs_data)
            if kind.needs_data:
                require_same_data(record, config, task)
            _require_stored_state(record, task)
            changed = _list_changed_fields(record, task)
            if "eval_data" in changed and "task" not in allow:
                raise OtherData(f"{config.task} must give the held-out data of the run, got some that differ.")
        except INPUT_ERRORS as error:
            if not is_optional:
                raise
            processes.say(f"WARNING: going on without the run's task, which cannot be rebuilt: {error}")
            return (
                None
                if facts is None
                else task_without_data(record, without_user_task(config), with_frozen=with_frozen, allow=allow)
            )
        require_same_frozen(record, config, task)
        if changed and "task" not in allow:
            raise ValueError(
                f"{config.task} must be the task that the run was trained with, got one that differs in "
                f"`{'` and `'.join(changed)}`: put the original back, or pass --allow_config_change=task to use it."
            )
        return task

    # A language model: build the task from shapes first, and load frozen weights only if they are needed.
    with target.planning(target.current()):
        task = make_task(config, with_data=False)
    if task.frozen is not None and (with_frozen or get_language_model(task).source.stored):
        task = make_task(config, with_data=False)
        require_same_frozen(record, config, task)
    if facts is None:
        return task
    language_model = get_language_model(task)
    tokenizer = language_model.source.tokenizer
    end_of_turn = facts.get("end_of_turn")
    if end_of_turn in tokenizer.eos_ids and tokenizer.end_of_turn_id not in (None, end_of_turn):  # the run replaced it
        language_model = language_model.with_tokenizer(tokenizer.with_end_of_turn(end_of_turn))
    if language_model.source.tokenizer.meaning != facts["tokenizer"] and "tokenizer" not in allow:
        raise ValueError(
            f"{config.model.name} must have the tokenizer and chat template that the run was trained with, got others: "
            "put the originals back or name them by --base, or pass --allow_config_change=tokenizer to use these."
        )
    return task.with_language_model(language_model, has_chats=facts["has_chats"])


def _require_stored_state(record: Record, task: Task) -> None:
    """Raise `ValueError` if the task has a model state that the checkpoint lacks, as weights that it writes."""
    state = by_name({"model_state": jax.eval_shape(partial(first_variables, task, 0)).state})
    if record.leaves and (missing := state.keys() - record.leaves.keys()):
        raise ValueError(f"the task must have the model state of the checkpoint, got {min(missing)} besides.")


def require_same_frozen(record: Record, config: Plan, task: Task) -> None:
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


def require_same_data(record: Record, config: Plan, task: Task) -> None:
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


def with_comparable_data(record: Record, config: Plan, task: Task) -> Record:
    """Mark the record's digests if the task scales pixels that the run did not, since digests cover only the files."""
    if record.model.scales_pixels or tasks.get_task_kind(config).data_settings(task).get("dataset.pixel_range") is None:
        return record
    return record._replace(data=f"{record.data} with unscaled pixels")


def _list_changed_fields(record: Record, task: Task) -> list[str]:
    """List which of the task's loss, classes and evaluation data are known to have changed since the checkpoint."""
    before = record.fingerprint
    if before is None or task.language_model is not None:  # a language model's trace varies between machines
        return []
    now = compute_fingerprint(task, before["rows"], augments=False)
    # An unchanged loss may be traced differently by other versions and devices, or without the keys of training.
    is_traced_alike = before["tracer"] == now["tracer"] and record.provenance.get("code") == processes.code_version()
    is_traced_alike &= all(record.config.get(key) in (None, 1) for key in TRAINING_KEYS)
    known = ("classes", "eval_data", "loss") if is_traced_alike else ("classes", "eval_data")
    return [field for field in changed_fields(before, now) if field in known]


def _get_task_kind(config: Plan) -> tasks.Kind:
    """Return the config's kind of task, and advise `--base` if its pretrained model cannot be found."""
    try:
        return tasks.get_task_kind(config)
    except ValueError as error:
        raise ValueError(f"The run began from {config.model.name}; --base names it if it has moved. {error}") from None


def make_task(config: Plan, *, with_data: bool = True) -> Task:
    """Build a stored run's task. The user's code runs in its project's folder, where it may open files."""
    is_installed = config.task is not None and user_code.is_installed(config.task, "task")
    with project.working_in(basis(config).directory, imports=not is_installed):
        return tasks.make_task(config, with_data=with_data)


def _for_task(task: str | None, key: str, value: str | os.PathLike) -> str:
    """Return a flag's path so that it stays valid for a user's task, which may run in another folder."""
    path = project.list_paths({key: os.fspath(value)}).get(key)
    return os.path.abspath(path) if task and path and project.list_matches(os.curdir, path) else os.fspath(value)


def _find_folders(record: Record) -> dict[str, str]:
    """Return the project folder in which each relative path of a run's config is valid."""
    paths = project.list_paths(record.config)
    folders = {key: project.find_folder(record.project, record.location, path) for key, path in paths.items()}
    return {key: folder for key, folder in folders.items() if folder is not None}
