"""Adapts sequence length, batch size, epochs and warm-up to the size of a user's data.

The first priority is a run with enough optimizer steps, and the second a batch large enough to keep each device busy.
`fit_to_text` handles language models and `fit_to_examples` all other tasks. A row is one packed sequence of tokens.
"""

import contextlib
import math
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs.config import basis, is_open, setting, with_choices_of, with_suggestions, with_values
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.data import acceptance
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning.footprint import data_devices, is_simulated, workers_per_device
from crossover_jax.trainer.processes.log import silence
from crossover_jax.trainer.settings import search
from crossover_jax.trainer.settings.layout import (
    TOKENS_PER_DEVICE,
    Layout,
    best_layout,
    fill_default_sizes,
    planned_language_task,
)
from crossover_jax.trainer.settings.length import MIN_STEPS, fitted_epochs, fitted_warmup, warn_of_few_examples
from crossover_jax.trainer.task import Task

# The batch may exceed the preset's only if an epoch still has this multiple of the target number of steps.
SPARE_FACTOR = 4
TEXT_STEPS = 128  # target steps per epoch of text: smaller batches add steps without adding tokens
PATIENCES_PER_RUN = 10  # so that early stopping wastes at most a tenth of the run
SHORTEST_SEQUENCE = 64
LONGEST_SEQUENCE = 8192
LONGEST_ON_CPU = 4096  # lower, because memory use is not estimated on CPUs
FITTED = ("dataset.sequence", "batch_size", "epochs", "schedule.warmup")


class Goal(NamedTuple):
    """The limits within which a preset's batch size is fitted to the data."""

    steps_per_epoch: int
    min_per_worker: int  # examples; BatchNorm needs eight
    max_per_device: int | None  # examples; None: `TOKENS_PER_DEVICE`


GOALS = {"finetune": Goal(TEXT_STEPS, 1, None), "images": Goal(8, 8, 32), "task": Goal(8, 8, 128)}


def fit_to_text(config: Plan, cluster: Cluster) -> Plan:
    """Fit a language model's sequence length, batch size, epochs and warm-up to its text, without weights."""
    if not _may_fit_sizes(config) or not tasks.get_task_kind(config).is_language_model:
        return config
    with silence():  # the real task prints the data report later, and raises any error
        task = planned_language_task(search.sketch(config, cluster), cluster)
        assert task is not None
        if is_open(config, "dataset.sequence"):
            num_devices = config.num_workers * data_devices(config, cluster)
            find_layout = partial(_find_leanest_layout, task=task, cluster=cluster)
            config = fit_sequence_length(config, task, cluster, num_devices, find_layout)
        text = measure_text(config, task, config.dataset.sequence)
    return config if text is None else _fit_batch_and_length(config, text.num_rows, cluster, ())


def fit_to_examples(config: Plan, num_examples: int, cluster: Cluster, fixed: Collection[str] = ()) -> Plan:
    """Fit batch size, epochs, warm-up and the interval of evaluations to the number of training examples.

    `fixed` are the keys that the task has read, and may rely on.
    """
    if _may_fit_sizes(config) and not tasks.get_task_kind(config).is_language_model:
        config = _fit_batch_and_length(config, num_examples, cluster, fixed)
    every = _choose_eval_every(fill_default_sizes(config, cluster), num_examples)
    return config if every == config.eval_every else with_values(config, {"eval_every": every})


def _choose_eval_every(config: Plan, num_examples: int) -> float:
    """Return the epochs between evaluations: fewer for `min_evaluations`, or if early stopping could not act."""
    every = config.eval_every
    if config.min_evaluations is not None and setting(config, "eval_every").origin != "stored":
        epochs = count_steps(config, range(num_examples)) * config.batch_size / num_examples
        every = min(every, epochs / config.min_evaluations)
    epochs = config.epochs if config.steps is None else config.steps * config.batch_size / num_examples
    if config.early_stopping is None or (config.early_stopping + 1) * every < epochs:
        return every
    enough = float(f"{epochs / (PATIENCES_PER_RUN * config.early_stopping):.2g}")
    if is_open(config, "eval_every"):
        processes.say(f"recipe: eval_every={enough:g}, so that early stopping can act")
        return enough
    processes.say(f"WARNING: too few evaluations for early stopping: pass --config.eval_every={enough:g}.")
    return every


def _may_fit_sizes(config: Plan) -> bool:
    """Return whether batch size and length may be fitted to the data.

    They may not if `config.steps` is set, because another batch size would change how many examples are trained.
    """
    if not has_adaptive_preset(config) or config.steps is not None:
        return False
    return any(is_open(config, key) for key in (*FITTED, "round_up_steps"))


def has_adaptive_preset(config: Plan) -> bool:
    """Return whether the run has the user's own data, and a preset that adapts to them."""
    return basis(config).preset in GOALS and not tasks.get_task_kind(config).has_named_data


def _fit_batch_and_length(config: Plan, num_examples: int, cluster: Cluster, fixed: Collection[str]) -> Plan:
    """Choose batch size, epochs and warm-up for `num_examples`, except for keys that are `fixed` or the user's."""

    def is_free(key: str) -> bool:
        return key not in fixed and is_open(config, key)

    if is_free("batch_size"):
        usual = fill_default_sizes(config, cluster).batch_size
        placing = data_devices(config, cluster), workers_per_device(config, cluster)
        config = with_values(config, {"batch_size": choose_batch_size(config, num_examples, usual, *placing)})
    config = with_choices_of(config, fill_default_sizes(config, cluster), ["batch_size"])
    if is_free("round_up_steps"):
        config = with_values(config, {"round_up_steps": True})
    if is_free("epochs"):
        check_enough_examples(config, num_examples, cluster)
        epochs = math.ceil(fitted_epochs(config.epochs, num_examples, config.batch_size))
        if is_free("eval_every") and basis(config).preset == "finetune":  # else short epochs evaluate at every step
            config = with_suggestions(config, {"eval_every": config.eval_every * epochs / config.epochs})
        config = with_values(config, {"epochs": epochs})
    num_steps = count_steps(config, range(num_examples))  # pyrefly: ignore  # it asks only for the length
    if is_free("schedule.warmup"):
        config = with_values(config, {"schedule.warmup": fitted_warmup(config.schedule, num_steps)})
    if chosen := format_fitted_keys(config):
        processes.say(
            f"recipe: {chosen}: {num_examples:,} {tasks.get_task_kind(config).example_unit} make {num_steps:,} "
            f"steps; the aim is {MIN_STEPS} or more, and then a full batch on each device"
        )
    return config


def format_fitted_keys(config: Plan) -> str:
    """List the values that have been fitted to the data."""
    return ", ".join(f"{key}={config[key]:g}" for key in FITTED if setting(config, key).origin == "chosen")


def choose_batch_size(config: Plan, num_examples: int, usual: int, devices_each: int, workers_each: int = 1) -> int:
    """Return the smallest batch that the devices can share, doubled as long as an epoch keeps enough steps.

    `usual` is the batch without this rule. A worker has `devices_each` for its data, and a device `workers_each`.
    """
    goal = GOALS[str(basis(config).preset)]
    num_devices = config.num_workers * devices_each
    multiple = num_devices * (config.micro_batches or 1)
    batch_size = multiple * math.ceil(goal.min_per_worker * config.num_workers / multiple)
    per_device = goal.max_per_device or TOKENS_PER_DEVICE // config.dataset.sequence
    largest = max(usual, per_device * num_devices // workers_each)
    while (doubled := 2 * batch_size) <= largest:
        if num_examples / doubled < goal.steps_per_epoch * (1 if doubled <= usual else SPARE_FACTOR):
            break
        batch_size = doubled
    return batch_size


class TextSize(NamedTuple):
    num_rows: int
    longest: int  # tokens in the longest training or evaluation document, including dropped ones


def fit_sequence_length(
    config: Plan, task: Task, cluster: Cluster, rows_per_step: int, find_layout: Callable[[Plan], Layout]
) -> Plan:
    """Double the sequence length until the longest chat fits, or halve it until there are rows for enough steps.

    A step takes at least `rows_per_step`. `find_layout` estimates the memory of a plan with longer sequences.
    """

    def fits(sequence: int) -> bool:
        trial = with_values(config, {"dataset.sequence": sequence})
        return cluster.pool_bytes is None or find_layout(trial).estimated_bytes <= cluster.usable_bytes

    sequence = config.dataset.sequence
    text = measure_text(config, task, sequence)
    if text is None or text.longest > sequence:
        limit = LONGEST_ON_CPU if cluster.pool_bytes is None else LONGEST_SEQUENCE
        limit = min(limit, task.language_model.source.architecture.max_position_embeddings)
        text = text or measure_text(config, task, limit)  # all chats may have been too long
        while text and sequence < text.longest and 2 * sequence <= limit and fits(2 * sequence):
            sequence *= 2
        return with_values(config, {"dataset.sequence": sequence})
    num_rows = text.num_rows
    while num_rows < TEXT_STEPS * rows_per_step and sequence // 2 >= max(text.longest, SHORTEST_SEQUENCE):
        sequence //= 2
        num_rows *= 2
    return with_values(config, {"dataset.sequence": sequence})


def measure_text(config: Plan, task: Task, sequence: int) -> TextSize | None:
    """Count the packed sequences and the longest document's tokens; return None if this length is unusable."""
    accept = acceptance.extend(config.dataset.accept, acceptance.ALL)  # chats are too long at some of these lengths
    dataset = with_values(config, {"dataset.sequence": sequence, "dataset.accept": accept}).dataset
    with contextlib.suppress(ValueError):
        train, held_out = task.language_model.load_text(dataset)
        return TextSize(len(train), max(train.longest_document(), held_out.longest_document()))
    return None


def _find_leanest_layout(config: Plan, task: Task, cluster: Cluster) -> Layout:
    return best_layout(search.with_leanest_exchange(config, cluster), task, cluster)


def check_enough_examples(config: Plan, num_examples: int, cluster: Cluster) -> None:
    """Warn if the batch is too large for the data set, and name its cause: devices, workers or the user.

    `config` has its final batch size, and still the preset's epochs.
    """
    if setting(config, "batch_size").origin != "chosen":
        num_parts, part = config.batch_size, "batch row"
    elif is_simulated(config, cluster):
        num_parts, part = config.num_workers, "worker"
    else:
        num_parts, part = cluster.num_devices, "device"
    unit = tasks.get_task_kind(config).example_unit
    warn_of_few_examples(config.epochs, num_examples, config.batch_size, unit=unit, num_parts=num_parts, part=part)
