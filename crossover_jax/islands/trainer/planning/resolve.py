"""Turns a request into an island's plan, from the rules of the trainer's `settings/resolve.py` and in their order.

An island has no exchange to choose, since it takes the config's.

All processes must call `resolve`, outside of any `processes.agreement` block. It raises `ValueError` for settings that
do not fit together.
"""

import contextlib
from collections.abc import Collection, Iterable

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.trainer.keys import AS_ISLAND
from crossover_jax.islands.trainer.planning import admission, fitting, layout
from crossover_jax.islands.trainer.planning.footprint import IslandFootprint
from crossover_jax.islands.trainer.program import single_island_config
from crossover_jax.trainer import models, processes, tasks
from crossover_jax.trainer.configs.config import basis, with_choices_of
from crossover_jax.trainer.configs.keys import REMAT, Plan
from crossover_jax.trainer.core.algorithms import algorithm_keys
from crossover_jax.trainer.core.program import place_workers
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.files.trust import require_trusted_code
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import planning
from crossover_jax.trainer.settings import checks, effects, optimizer, stored
from crossover_jax.trainer.settings.layout import KEYS, describe_sizes, recompute_if_short
from crossover_jax.trainer.settings.learning_rate import choose_learning_rate, with_muon_defaults
from crossover_jax.trainer.settings.resolve import Devices, Resolved, choose_defaults, has_data, pin_inputs, read_task
from crossover_jax.trainer.task import Task


def read_stored_settings(record: Record | None, *, may_change: Iterable[str] = ()) -> stored.StoredSettings:
    """Read the settings that a resumed island keeps. Its optimizer stays even if the algorithm changes."""
    return stored.read_stored_settings(record, may_change=may_change)._replace(pinned=["optimizer"])


def resolve(config: Plan, cluster: Cluster, devices: Devices | None) -> Resolved:
    """Choose every setting that a request leaves open. The plan of an island that resumes unchanged is only checked.

    Without `devices` the island is only planned: no weights are read, and too little memory is no error.
    """
    with planning(cluster.target) if devices is None else contextlib.nullcontext():
        with processes.agreement():
            require_trusted_code(config)
        config = pin_inputs(config)
        if processes.any_process(not basis(config).is_unchanged):  # hosts may differ in their paths
            return _choose_settings(config, cluster, devices)
        _admit(config, devices)
        with processes.agreement():
            config = recompute_if_short(config, cluster, IslandFootprint)
        task, _ = _make_task(config, cluster, devices)
        with processes.agreement():
            optimizer.is_used(config, task)
        _check_layout(config, task, cluster, devices)
        return Resolved(config, task)


def _choose_settings(config: Plan, cluster: Cluster, devices: Devices | None) -> Resolved:
    """Apply all rules, in their order."""
    config = layout.choose_islands(choose_defaults(config), cluster)
    _admit(layout.sketch(config, cluster), devices)
    with processes.busy_with("reading the data"), processes.agreement():
        config = fitting.fit_to_text(fitting.fit_to_sites(config), cluster)

    planned = layout.plan_language_task(config, cluster)
    with processes.agreement():
        trial = layout.choose_layout(config, cluster, planned)
        if tasks.get_task_kind(config).is_language_model:  # it is built for its layout, before a download
            trial = layout.choose_remat(trial, cluster)
            config = with_choices_of(config, trial, [*KEYS, REMAT])
    task, read_keys = _make_task(trial, cluster, devices)
    with processes.agreement():
        if has_data(config, devices):
            config = fitting.fit_to_examples(config, len(task.train_data), cluster, read_keys)
        config = layout.choose_layout(config, cluster, planned, task)
    _check_layout(config, task, cluster, devices)

    with processes.agreement():
        config = _choose_learning_rate(optimizer.drop_if_unused(config, task), task)
        checks.check_settings(config)
    return Resolved(config, task)


def _choose_learning_rate(config: Plan, task: Task) -> Plan:
    if config.optimizer != "muon":
        return choose_learning_rate(config, task)
    # Islands have different amounts of data, so they agree on the run's length only if `config.steps` is set.
    return with_muon_defaults(config, task, has_length=config.steps is not None, gossip_workers=1)


def report_settings(config: Plan, task: Task, params: PyTree, *, num_steps: int | None) -> None:
    """Print notes and warnings on settings that were changed automatically, or have no effect on an island."""
    facts = effects.collect_run_facts(config, task, params) | AS_ISLAND
    facts["has_peers"] = True
    # An island with a local copy of the model still passes the revision on to peers that download from the Hub.
    facts["has_hub_model"] = config.model.name not in models.MODELS
    facts["can_send_deltas"] = algorithm_keys(config).get("wire") not in (None, "float32")
    effects.report_effects(config, task, params, facts, num_steps=num_steps)


def _admit(config: Plan, devices: Devices | None) -> None:
    """Announce the run, and refuse what is wrong with it before any data are read."""
    checks.check_settings(config)
    if devices is not None:
        effects.announce_algorithm(config)
        with processes.agreement():
            place_workers(single_island_config(config), devices)


def _make_task(config: Plan, cluster: Cluster, devices: Devices | None) -> tuple[Task, Collection[str]]:
    if devices is not None:
        admission.check_before_download(config, cluster, devices)
    return read_task(config, devices)


def _check_layout(config: Plan, task: Task, cluster: Cluster, devices: Devices | None) -> None:
    """Refuse an island whose state does not fit its devices or hosts, and else print its layout."""
    if devices is not None:
        with processes.agreement():
            admission.check_state_fits(config, task, cluster)
        processes.say(f"layout: {describe_sizes(config)}")
