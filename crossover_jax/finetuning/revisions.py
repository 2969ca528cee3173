"""Pins a Hugging Face model and data set to commits, and the date, so all processes and resumes get the same data.

A revision (a branch, tag or commit) can come from a config key such as `model.revision`, or from a name written as
OWNER/NAME@REVISION.
"""

import contextlib
import datetime

import numpy as np
from etils import epy

from crossover_jax.trainer import models, processes, tasks
from crossover_jax.trainer.configs.config import setting, with_values
from crossover_jax.trainer.configs.keys import Plan

with epy.lazy_imports():  # only --data needs them
    from crossover_jax.finetuning.data import hub_datasets
    from crossover_jax.finetuning.huggingface import hub, lora, repository


def pin_date(config: Plan) -> Plan:
    """Fix the date that chat templates print, so that all hosts and later resumes use the same."""
    if config.dataset.name != tasks.FILES or config["dataset.date"] is not None:
        return config
    days = processes.fetch(np.array([datetime.date.today().toordinal()], np.int32))
    return with_values(config, {"dataset.date": datetime.date.fromordinal(int(days[0])).isoformat()})


def pin_revisions(config: Plan) -> Plan:
    """Resolve the revisions of a Hub model and data set to commit hashes. All processes must call this."""
    if config.dataset.name != tasks.FILES:
        return config
    if hub_datasets.URL.fullmatch(config.dataset.data_dir or ""):
        name, revision, _ = hub_datasets.parse(config.dataset.data_dir)
        hub.require_extra()
        config = _pin_revision(config, "dataset.revision", name, revision, "dataset")
    if config.model.name in models.MODELS or (config.task is not None and "/" not in config.model.name):
        return config
    # With a user's task, the name need not be a Hub model, so errors are ignored here. A task that does load the model
    # gets the same error then.
    with contextlib.suppress(*(() if config.task is None else (ValueError, processes.Disagreement))):
        config = _pin_if_on_hub(config, "model.revision", config.model.name)
        config = _pin_base_model(config)
    return config


def _pin_base_model(config: Plan) -> Plan:
    """Pin the base model, if the plan's model is an adapter."""
    model = config.model
    with processes.agreement():
        base = lora.find_base_model(hub.at_revision(model.name, model["revision"]), model["base"])
    if base is None:
        return config
    if model["base"] is None and model["base_revision"] is not None:  # this key overrides the adapter's own config
        base = hub.at_revision(base, model["base_revision"])
    with lora.explain_base_errors(model.name):
        return _pin_if_on_hub(config, "model.base_revision", base)


def _pin_if_on_hub(config: Plan, key: str, name: str) -> Plan:
    """Pin the config key `key` to a commit of the model `name`, unless that is a local folder."""
    with processes.agreement() as fields:
        fields[f"that {name} is on the Hub"] = is_on_hub = hub.is_on_hub(name)
    # A local model keeps the key: it may be a copy of the commit that other jobs of the run download from the Hub.
    if not is_on_hub:
        return config
    hub.require_extra()
    repository_name, _, revision = name.partition("@")
    return _pin_revision(config, key, repository_name, revision, "model")


def _pin_revision(config: Plan, key: str, name: str, in_name: str, kind: repository.Kind) -> Plan:
    """Resolve a revision of the repository `name` to one commit on all processes, which becomes the value of `key`.

    `in_name` is the revision that followed "@" in the name, or "". Raises `ValueError` if it contradicts a revision
    that the user has set in `key`.
    """
    revision = setting(config, key)
    commit = repository.shared_commit(name, revision.value or in_name or None, kind=kind)
    is_set_by_user = revision.origin == "user" and revision.value is not None
    if is_set_by_user and in_name and repository.shared_commit(name, in_name, kind=kind) != commit:
        raise ValueError(
            f"`config.{key}` must be the commit that {name}@{in_name} names, got {revision.value}: leave one of the "
            "two revisions out."
        )
    return with_values(config, {key: commit}, "user" if is_set_by_user else "chosen")
