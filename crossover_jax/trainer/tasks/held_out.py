"""Names the data that a task is scored on, and refuses a choice of data that a user's task ignores."""

from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.kinds import get_task_kind

SPLIT_KEYS = ("dataset.train_split", "dataset.eval_split", "dataset.eval_data")


def describe_eval_data(config: Plan, task: Task) -> str:
    """Return how many examples a score covers, and which they are."""
    kind = get_task_kind(config)
    origin = getattr(task.eval_data, "origin", "") or "the task's `eval_data`"
    if task.eval_data is task.train_data:
        origin = "the training data"
    if kind.has_named_data:
        origin = f"{config.dataset.name}, {config.dataset.eval_split}"
    return f"{len(task.eval_data)} {kind.example_unit} of {origin}"


def make_unread_error(flag: str, task: str | None, key: str) -> ValueError:
    """Return the error for a `flag` that chooses data, where the task does not read its `key`."""
    return ValueError(
        f"{flag} must be left out, since the task {task} does not read `config.{key}` and has only its own "
        "`train_data` and `eval_data`: let its function take the config, and choose the data by that key."
    )
