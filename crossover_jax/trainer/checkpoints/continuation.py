"""Tells the user what a changed task or changed data mean for the run that is resumed."""

import math
import os

import ml_collections

from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.checkpoints.resume import Start
from crossover_jax.trainer.core.program import order_seed
from crossover_jax.trainer.data.batches import count_unread, end_of_whole_epoch
from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.quoting import for_shell
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.fingerprint import changed_fields, compute_fingerprint, describe_change

LENGTH_KEYS = ("steps", "epochs")


def with_fingerprint(start: Start, config: ml_collections.ConfigDict, task: Task) -> Start:
    """Add the fingerprint of a user's task to `start`, and warn if the task has changed since the checkpoint.

    An edit is not refused, because another version of JAX traces the same code differently. A different task from
    another folder's file of the same name raises `ValueError`. All processes must call this.
    """
    if not tasks.get_task_kind(config).is_user_code:
        return start
    before = start.fingerprint
    rows = before["rows"] if before else max(1, config.batch_size // config.num_workers // config.micro_batches)
    now = compute_fingerprint(task, rows, augments=config.dataset.augment)
    start = start._replace(fingerprint=now)
    if before is None:
        return start
    fields = changed_fields(before, now)
    if "data" in start.changed:  # the user has allowed that
        fields = [field for field in fields if field not in ("train_data", "eval_data", "preprocess")]
    if fields and start.shadowed_task:
        raise ValueError(
            f"`config.task` must be that of the run, {start.shadowed_task}, got another task from the file of that "
            f"name in {os.getcwd()}: resume in the run's own folder, or pass --allow_config_change=task."
        )
    if fields:
        processes.say(
            f"WARNING: {describe_change(config.task, fields, before, now)} The run keeps the weights of its "
            "checkpoint; another `workdir` trains the new task from the start."
        )
    if "best" in fields:  # the metric that selects the best model has changed, so old scores are not comparable
        start = start._replace(best=None, history=None)
    if start.history is not None and {"loss", "eval_data"} & set(fields):
        # The evaluation from before training is no longer a valid baseline.
        start = start._replace(history={**start.history, "before": None})
    if processes.any_process(bool(fields)):
        start = start._replace(changed=[*start.changed, "task"])
    return start


def warn_of_unused_changes(start: Start, workdir: RunPath, kind: tasks.Kind) -> bool:
    """Warn if settings have changed for a run that is already complete, and return whether any have."""
    changed = [key for key in start.changed if key not in LENGTH_KEYS]
    if changed:
        weights = "MODEL's arrays as `Task.pretrained`" if kind.is_user_code else "--model=MODEL and --data"
        processes.say(
            f"WARNING: this run is already complete, so nothing is trained or evaluated with the new "
            f"{', '.join(changed)}: its metrics are the old ones. To begin a new run from its weights, run "
            f"`crossover-jax export {for_shell(workdir)} MODEL`, and train with {weights} in another `workdir`."
        )
    return bool(changed)


def warn_of_unread_examples(
    start: Start, *, num_steps: int, num_examples: int, batch_size: int, period: int, seed: int
) -> None:
    """Warn if a run that resumes with new data or a new seed will leave out some training examples.

    New data or a new seed give a new shuffle, and the run continues at its old position in the new order.
    """
    causes = [key for key in start.changed if key in ("data", "seed")]
    if not causes:
        return
    positions = range(start.step * batch_size, num_steps * batch_size)
    if num_unread := count_unread(positions, num_examples, order_seed(seed, start.rollbacks)):
        enough = period * math.ceil(end_of_whole_epoch(positions.start, num_examples) / batch_size / period)
        processes.say(
            f"WARNING: with the new {' and '.join(causes)}, the remaining {num_steps - start.step} steps leave out "
            f"{num_unread:,} of the {num_examples:,} training examples, whether they have been trained before or not. "
            f"--config.steps={enough} in place of any epochs, with "
            f"--allow_config_change={','.join(dict.fromkeys([*start.changed, *LENGTH_KEYS]))}, trains every one."
        )


def warn_of_new_site_data(start: Start) -> None:
    """Warn that an island which resumes with changed data may leave out new examples.

    How many steps an island has left depends on its peers, so its unread examples cannot be counted.
    """
    if "data" in start.changed:
        processes.say(
            "WARNING: this island's data have changed, and it goes on in the middle of their new order. Each new "
            "example is sure to be trained only if two more epochs follow: raise `config.epochs` on all islands."
        )
