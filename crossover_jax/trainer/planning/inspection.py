"""Implements `inspect`, which shows how a run would read --data without loading weights or training."""

import os
from typing import NamedTuple

import jax
from ml_collections import ConfigDict

from crossover_jax.trainer import tasks
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.hardware.cluster import survey
from crossover_jax.trainer.models.target import planning
from crossover_jax.trainer.processes import changes, say
from crossover_jax.trainer.settings.checks import check_settings
from crossover_jax.trainer.settings.effects import warn_without_effect
from crossover_jax.trainer.settings.fitting import fit_to_examples, fit_to_text
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import choose_defaults, pin_inputs
from crossover_jax.trainer.settings.search import choose_workers, sketch


class Inspection(NamedTuple):
    """The size of a run on this machine."""

    num_examples: int  # for training: images, or packed rows of text
    batch_size: int
    num_steps: int


@changes.scope()
def inspect_data(config: ConfigDict, *, examples: int = 3, sheet: str | os.PathLike = "examples.png") -> Inspection:
    """Print a report on the config's data: lengths or classes, some examples, and the number of steps.

    Args:
      config: names a model and data, as `load_config(model=..., data=...)` does.
      examples: how many documents of text are shown with their masks.
      sheet: the file in which images are drawn as the model sees them.

    Raises:
      ValueError: for data or settings that `train` would refuse.
    """
    plan = make_request(with_arguments(config))
    kind = tasks.get_task_kind(plan)
    if kind.inspect is None:
        raise ValueError("`inspect` needs your files, and no --task: pass --data=PATH and the --model to train.")
    if examples < 0:
        raise ValueError(f"`examples` must be at least 0, got {examples}.")
    cluster = survey(jax.devices())
    plan = choose_workers(choose_defaults(pin_inputs(plan)), cluster)
    check_settings(sketch(plan, cluster))
    warn_without_effect(
        sketch(plan, cluster), dict.fromkeys(("has_text", "has_language_model"), kind.is_language_model)
    )
    plan = fit_to_text(plan, cluster)
    with planning(cluster.target):
        num_examples = kind.inspect(sketch(plan, cluster), examples, sheet)
    plan = sketch(fit_to_examples(plan, num_examples, cluster), cluster)
    num_steps = count_steps(plan, range(num_examples))  # pyrefly: ignore  # it asks only for the length
    say(
        f"steps on this machine: {num_steps:,} at batch size {plan.batch_size:,}, which is "
        f"{num_steps * plan.batch_size / num_examples:,.2f} epochs (config.num_workers={plan.num_workers})"
    )
    return Inspection(num_examples, plan.batch_size, num_steps)
