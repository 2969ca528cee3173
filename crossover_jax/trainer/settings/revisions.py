"""Pins a config's Hugging Face model and data set to commits, so all processes, resumes and exports get the same files.

A revision (a branch, tag or commit) can come from a config key such as `model.revision`, or from a name written as
OWNER/NAME@REVISION.
"""

import contextlib

from etils import epy
from ml_collections import ConfigDict

from crossover_jax.trainer import models, processes, tasks
from crossover_jax.trainer.configs.config import choose, setting

with epy.lazy_imports():  # only --data needs them
    from crossover_jax.trainer.data import hub_datasets
    from crossover_jax.trainer.huggingface import hub, lora, repository


def pin_revisions(config: ConfigDict) -> None:
    """Resolve the revisions of a Hub model and data set to commit hashes, in place. All processes must call this."""
    if config.dataset.name != tasks.FILES:
        return
    if hub_datasets.URL.fullmatch(config.dataset.data_dir or ""):
        name, revision, _ = hub_datasets.parse(config.dataset.data_dir)
        hub.require_extra()
        _pin_revision(config, "dataset.revision", name, revision, "dataset")
    if config.model.name in models.MODELS:
        return
    if config.task is None:
        _pin_model(config)
    elif "/" in config.model.name:
        # With a user's task, the name need not be a Hub model, so errors are ignored here. A task that does load the
        # model gets the same error then.
        with contextlib.suppress(ValueError, processes.Disagreement):
            _pin_model(config)


def _pin_model(config: ConfigDict) -> None:
    """Set the revisions of the model, and of an adapter's base model, to commits of the Hub."""
    model = config.model
    _pin_if_on_hub(config, "model.revision", model.name)
    with processes.agreement():
        base = lora.find_base_model(hub.at_revision(model.name, model.revision), model.base)
    if base is not None:
        if model.base is None and model.base_revision is not None:  # this key overrides the adapter's own config
            base = hub.at_revision(base, model.base_revision)
        with lora.explain_base_errors(model.name):
            _pin_if_on_hub(config, "model.base_revision", base)


def _pin_if_on_hub(config: ConfigDict, key: str, name: str) -> None:
    """Pin the config key `key` to a commit of the model `name`, unless that is a local folder."""
    with processes.agreement() as fields:
        fields[f"that {name} is on the Hub"] = is_on_hub = hub.is_on_hub(name)
    # A local model keeps the key: an island may hold a local copy of the commit that its peers download from the Hub.
    if is_on_hub:
        hub.require_extra()
        repository_name, _, revision = name.partition("@")
        _pin_revision(config, key, repository_name, revision, "model")


def _pin_revision(config: ConfigDict, key: str, name: str, in_name: str, kind: repository.Kind) -> None:
    """Resolve a revision of the repository `name` to one commit on all processes, and store it in `config[key]`.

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
    choose(config, key, commit, "user" if is_set_by_user else "chosen")
