"""`train --dry_run`: makes the checks of a run's set-up, but compiles and writes nothing."""

import contextlib
import os
import sys
from functools import partial

import jax
from ml_collections import ConfigDict

from crossover_jax.trainer import data, processes
from crossover_jax.trainer.checkpoints.resume import SAME, Resume
from crossover_jax.trainer.core.program import place_workers
from crossover_jax.trainer.files.paths import run_path
from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.processes.spare_devices import own_devices
from crossover_jax.trainer.settings.dry_run import format_settings
from crossover_jax.trainer.settings.effects import collect_run_facts, warn_without_effect
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.resolve import Devices
from crossover_jax.trainer.tasks import get_task_kind
from crossover_jax.trainer.tasks.variables import first_variables
from crossover_jax.trainer.train import check_job, settle_config


@changes.scope()
def describe_settings(
    config: ConfigDict,
    workdir: str | os.PathLike | None = None,
    *,
    devices: Devices | None = None,
    resume: Resume = SAME,
) -> str:
    """Return the settings that `train` would use as YAML, with the origin of each in a comment, or raise as it would.

    This reads the data and the model, and times a step for --link. `workdir` is only read. All processes must call
    this. Its messages go to the standard error.
    """
    prepare_gpus()
    config = with_arguments(config)
    root = None if workdir is None else run_path("workdir", workdir)
    settle = partial(settle_config, config, root, devices or own_devices(), resume)
    with contextlib.redirect_stdout(sys.stderr):
        try:
            settled = settle()
        except data.DataMissing as error:
            if not get_task_kind(config).has_named_data or jax.process_count() > 1:
                raise
            settled = settle(with_data=False)
            config, task = settled.config, settled.task
            processes.say(
                "note: not checked without the data: its splits, the number of steps, the batches, the memory, and "
                f"what --link would choose. {error}"
            )
            shapes = jax.eval_shape(partial(first_variables, task, 0))
            warn_without_effect(config, collect_run_facts(config, task, shapes.params, is_island=False))
        else:
            config, task = settled.config, settled.task
            shapes = check_job(config, task, place_workers(config, settled.devices)).program.shapes
    return format_settings(config, collect_run_facts(config, task, shapes.params, is_island=False))
