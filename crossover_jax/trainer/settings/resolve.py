"""Turns a request into a run's plan, in one pass. Start at `resolve`.

The order is: the facts of the data, the workers, the recipe for the data, the first exchange and layout that fit, and
the learning rate. A rule returns a new plan, and leaves alone what the user or a resumed run has set. Whatever must be
built before all is chosen, such as the task, is built from a trial, which is then thrown away.

All processes must call these functions, outside of any `processes.agreement` block. They raise `ValueError` for
settings that do not fit together.
"""

import contextlib
from collections.abc import Collection, Sequence
from typing import NamedTuple

import jax

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.config import basis, setting, with_choices_of
from crossover_jax.trainer.configs.keys import REMAT, Plan
from crossover_jax.trainer.configs.section import recording_reads
from crossover_jax.trainer.core.program import place_workers
from crossover_jax.trainer.core.slow_steps import SlowStepWatch
from crossover_jax.trainer.files.trust import require_trusted_code
from crossover_jax.trainer.hardware.cluster import Cluster, survey
from crossover_jax.trainer.models.target import planning
from crossover_jax.trainer.planning import admission
from crossover_jax.trainer.settings import checks, defaults, effects, fitting, gossip, layout, link, optimizer, search
from crossover_jax.trainer.settings.devices import usable_devices
from crossover_jax.trainer.settings.diloco import check_error_decay
from crossover_jax.trainer.settings.learning_rate import choose_learning_rate
from crossover_jax.trainer.task import Task

Devices = Sequence[jax.Device]


class Resolved(NamedTuple):
    """A run's plan, with the task and the step-time monitor that were built for it."""

    config: Plan
    task: Task
    slow_steps: SlowStepWatch | None = None  # checks the step time that --link has predicted


def resolve(config: Plan, cluster: Cluster, devices: Devices | None) -> Resolved:
    """Choose every setting that a request leaves open. The plan of a run that resumes unchanged is only checked.

    Without `devices` the run is only planned: no weights are read, no step is timed, and too little memory is no error.
    """
    with planning(cluster.target) if devices is None else contextlib.nullcontext():
        with processes.agreement():
            require_trusted_code(config)
        config = pin_inputs(config)
        if devices is not None and setting(config, "link").origin == "stored":
            processes.say(f"--link={config.link}: keeping the exchange that this run began with")
        if processes.any_process(not basis(config).is_unchanged):  # hosts may differ in their paths
            return _choose_settings(config, cluster, devices)
        _admit(config, cluster, devices)
        with processes.agreement():
            config = layout.recompute_if_short(config, cluster)
        task, _ = _make_task(config, cluster, devices)
        with processes.agreement():
            optimizer.is_used(config, task)
        _check_layout(config, task, cluster, devices)
        return Resolved(config, task)


def _choose_settings(config: Plan, cluster: Cluster, devices: Devices | None) -> Resolved:
    """Apply all rules, in their order."""
    config = search.choose_workers(choose_defaults(config), cluster)
    _admit(search.sketch(config, cluster), cluster, devices)
    with processes.busy_with("reading the data"), processes.agreement():
        config = fitting.fit_to_text(config, cluster)

    candidates, planned = gossip.list_candidates(config, cluster), search.plan_language_task(config, cluster)
    trial = search.first_that_fits(config, candidates, cluster, planned).config
    if tasks.get_task_kind(config).is_language_model:  # it is built for its layout, which must fit before a download
        with processes.agreement():
            trial = layout.choose_remat(trial, cluster)
        config = with_choices_of(config, trial, [*layout.KEYS, REMAT])
    task, read_keys = _make_task(trial, cluster, devices)
    if has_data(config, devices):
        with processes.agreement():
            config = fitting.fit_to_examples(config, len(task.train_data), cluster, read_keys)

    choice = search.first_that_fits(config, candidates, cluster, planned, task)
    gossip.announce(candidates, choice.config, choice.obstacle)
    _check_layout(choice.config, task, cluster, devices)
    advice = None
    if devices is not None and config.link is not None and setting(config, "link").origin != "stored":
        with processes.busy_with("choosing the exchange for the link"):
            advice = link.advise(choice.config, task, place_workers(choice.config, devices))
    if advice is not None:  # it holds for the layout that was timed
        config = with_choices_of(config, choice.config, layout.KEYS)
        choice = search.first_that_fits(config, [keys for keys, _ in advice.candidates], cluster, planned, task)

    with processes.agreement():
        config = gossip.choose_mean_rank(optimizer.drop_if_unused(choice.config, task), task)
        config = choose_learning_rate(config, task, is_by_link=advice is not None)
        slow_steps = None if advice is None else link.conclude(advice, choice.place, choice.obstacle, config, task)
        checks.check_settings(config)
    return Resolved(config, task, slow_steps)


def pin_inputs(config: Plan) -> Plan:
    """Check a request's values, and pin what could change under the run, such as a model's revision."""
    checks.check_values(config)
    check_error_decay(config)
    for kinds in tasks.added_kinds():
        config = kinds.pin(config)
    return config


def choose_defaults(config: Plan) -> Plan:
    """Apply the rules that need neither the devices nor the data."""
    return defaults.protect_pretrained_layers(defaults.choose_checkpoint_interval(config))


def choose_devices(config: Plan, devices: Devices) -> tuple[Cluster, Devices]:
    """Return the cluster and the devices that the workers of a mesh can use."""
    with processes.agreement() as fields:
        devices = usable_devices(config, devices)
        fields["devices that the workers fit"] = len(devices)
    return survey(devices), devices


def has_data(config: Plan, devices: Devices | None) -> bool:
    """Return whether the task comes with its data. A run that is only planned reads no named data set."""
    return devices is not None or not tasks.get_task_kind(config).has_named_data


def _admit(config: Plan, cluster: Cluster, devices: Devices | None) -> None:
    """Announce the run, and refuse what is wrong with it before any data are read."""
    checks.check_settings(config)
    if devices is not None:
        effects.announce_run(config, cluster)
        admission.check_before_reading(config, cluster, devices)


def _make_task(config: Plan, cluster: Cluster, devices: Devices | None) -> tuple[Task, Collection[str]]:
    if devices is not None:
        admission.check_before_download(config, cluster, devices)
    return read_task(config, devices)


def read_task(config: Plan, devices: Devices | None) -> tuple[Task, Collection[str]]:
    """Build the run's task, and return it with the keys that it has read."""
    with processes.busy_with("reading the data and the model"), processes.agreement() as fields:
        with_data = has_data(config, devices)
        with recording_reads() as read_keys:
            task = tasks.make_task(config, with_data=with_data)
        effects.check_unread(config, task, read_keys)
        if devices is not None:
            fields |= tasks.device_choices(task)
    return task, read_keys


def _check_layout(config: Plan, task: Task, cluster: Cluster, devices: Devices | None) -> None:
    """Refuse a run whose state does not fit its devices, and else print its layout."""
    if devices is not None:
        with processes.agreement():
            admission.check_state_fits(config, task, cluster)
        processes.say(f"layout: {layout.describe_layout(config, cluster)}")
