"""Loads the model, or the whole state, from a run's last, best or numbered checkpoint."""

import os
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple, TypeVar

import jax
import optax

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, data, processes, user_code
from crossover_jax.trainer.checkpoints import Damaged, parts, single_replica
from crossover_jax.trainer.checkpoints.averaging import StoredModels
from crossover_jax.trainer.checkpoints.conversion import start_workers
from crossover_jax.trainer.checkpoints.errors import describe_common_cause
from crossover_jax.trainer.checkpoints.pieces import StoredLeaves
from crossover_jax.trainer.checkpoints.reading import require_leaves, require_state
from crossover_jax.trainer.checkpoints.stored_run import rebuild_config, task_with_data, task_without_data
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.core.program import Program, build_program
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.paths import RunPath, run_path
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.task import Task, Variables
from crossover_jax.trainer.tasks.variables import by_name, first_variables

T = TypeVar("T")


class Restored(NamedTuple):
    """A checkpoint and everything built from its config. One device simulates the workers, whatever trained them."""

    record: dict[str, Any]  # its JSON metadata
    config: Plan
    train_set: data.Split
    eval_set: data.Split
    program: Program
    state: TrainState


@changes.scope()
def read_model(
    workdir: str | os.PathLike,
    step: str = "last",
    *,
    base: str | None = None,
    trust_code: bool = False,
    allow: Collection[str] = (),
) -> tuple[Plan, Task | None, Variables]:
    """Load a run's config, its task without data, and its averaged model. Raises `ValueError` and `Damaged`."""
    root = run_path("WORKDIR", workdir)

    def read(number: int) -> tuple[Plan, Task | None, Variables]:
        record = checkpoints.load_record(root, number)
        config = rebuild_config(record, base=base, trust_code=trust_code)
        task = task_without_data(record, config, with_frozen=True, allow=allow)
        model = open_stored_models(root, record, config, task).read()
        return config, task, Variables(model.params, model.state, None if task is None else task.frozen)

    return read_at_step(root, step, read)


def open_stored_models(workdir: RunPath, record: Record, config: Plan, task: Task | None) -> StoredModels:
    """Return a reader of a checkpoint's models, which gives trees like the task's, or without a task nested dicts.

    The algorithm is built only if its `model` function may be needed to compute the model from the stored parameters.
    """
    require_state(record)
    record, leaves = _open_leaves(workdir, record)
    num_workers = 1 if record.single_replica else record.num_workers
    if task is None:
        shapes = TrainState(leaves.nested_shapes("params"), leaves.nested_shapes("model_state"), None)
    else:
        params, state, _ = jax.eval_shape(partial(first_variables, task, 0))
        shapes = TrainState(params, state, None)
        require_leaves(record, cj.abstract_copies(shapes, num_workers), ("params", "model_state"))
    if record.model.is_shared_weights:
        processes.say(
            f"note: at step {record.step} outer steps were streaming, so the model of all workers is the weights "
            "that they share, as in that step's evaluation"
        )
    if record.single_replica:
        return StoredModels(leaves, num_workers, shapes)
    if record.model.is_params or record.written_by:  # the stored parameters are the model itself
        return StoredModels(leaves, num_workers, shapes, takes_shared_weights=record.model.is_shared_weights)
    is_built_in = not user_code.is_user_code(config.algorithm)
    if is_built_in and user_code.is_user_code(config.optimizer):
        # A built-in `model` ignores the optimizer's state, so the user's code need not be imported.
        optimizer = optax.identity()
    else:
        unknown = dict.fromkeys(by_name(shapes.params), cj.Role("unknown"))
        optimizer = make_optimizer(config, 1, roles=unknown if task is None else task.roles)
    algorithm = make_algorithm(config, optimizer, shapes.params, task=task)
    shapes = shapes._replace(algorithm=jax.eval_shape(algorithm.init, shapes.params))
    if not is_built_in and task is not None:
        require_leaves(record, cj.abstract_copies(shapes, num_workers))
    return StoredModels(leaves, num_workers, shapes, algorithm, is_built_in=is_built_in)


def _open_leaves(workdir: RunPath, record: Record) -> tuple[Record, StoredLeaves]:
    """Return a reader of the arrays from which a checkpoint's model comes, and their record."""
    return (record, StoredLeaves(workdir, record)) if record.hosts is None else parts.open_mean(workdir, record)


@changes.scope()
def restore(
    workdir: RunPath,
    step: str,
    data_dir: str | None = None,
    stored_like: Callable[[Record, TrainState], Any] = lambda record, shapes: shapes,
) -> Restored:
    """Restore and verify a whole checkpoint on one device. Raises `ValueError` and `Damaged`.

    `stored_like` gives the shapes of a checkpoint that holds more than the training state.
    """

    def read(number: int) -> Restored:
        record = checkpoints.load_record(workdir, number)
        config = rebuild_config(record, data_dir=data_dir)
        task = task_with_data(record, config)
        program = build_program(config, task, record.num_workers, 1)
        like = stored_like(record, cj.abstract_copies(program.shapes, record.num_workers))
        if record.single_replica:
            like = single_replica.abstract_replica(cj.abstract_copies(program.shapes, 1))
        state = checkpoints.restore(workdir, record, like, None if task.pretrained is None else task.pretrained.params)
        checkpoints.verify(record, state)
        state = checkpoints.migrate(record, state, like)
        if record.single_replica:
            state = start_workers(state, record.config, record.config, program, record.num_workers)
        return Restored(
            checkpoints.read_metadata(workdir, number), config, task.train_data, task.eval_data, program, state
        )

    return read_at_step(workdir, step, read)


def read_at_step(workdir: RunPath, step: str, read: Callable[[int], T]) -> T:
    """Call `read` with the checkpoint that `step` names: a number, "last" or "best"."""

    def read_or_explain(number: int) -> T:
        try:
            return read(number)
        except Damaged as error:
            raise Damaged(
                f"the checkpoint of step {number} in {workdir} is damaged: {error}; name another --step."
            ) from error

    def read_if_last(number: int) -> T:
        if number == steps[-1]:
            return read_or_explain(number)
        record = checkpoints.load_record(workdir, number)  # the advice must name a whole checkpoint
        require_state(record)
        _open_leaves(workdir, record)[1].verify_model()
        raise ValueError(
            f"`--step` must be given, since the last checkpoint of {workdir}, of step {steps[-1]}, is damaged: "
            f"--step={number} takes the newest whole one."
        )

    steps = checkpoints.steps(workdir)
    if not steps:
        raise ValueError(
            f"`WORKDIR` must hold the checkpoints of a run, got {workdir} without any: name a run's folder."
        )
    all_damaged = f"`WORKDIR` must hold a whole checkpoint, got {workdir} where all {len(steps)} are damaged."
    if step == "last":
        result, damaged = checkpoints.try_newest_first(
            workdir, read_if_last, lambda _, error: processes.say(f"WARNING: {error}")
        )
        if result is None:
            raise Damaged(all_damaged + describe_common_cause(damaged.values())) from damaged[max(damaged)]
        return result
    if step == "best":
        record, damaged = checkpoints.try_newest_first(workdir, lambda number: checkpoints.load_record(workdir, number))
        if record is None:
            raise Damaged(all_damaged + describe_common_cause(damaged.values())) from damaged[max(damaged)]
        if record.best is None:
            raise ValueError(
                f"`--step` must not be 'best' where {workdir} has no evaluation up to step {record.step}: name one. "
                "A score that is not finite does not count."
            )
        step = str(record.best.step)
        if not (history := record.history or {}).get("is_best_saved", True):
            processes.say(
                f"WARNING: step {step} is the best one that was saved. Step {history['best'][0]} was better, but saves "
                "had taken a tenth of the run's time; with --config.checkpoint.every=STEPS every best model is saved."
            )
    if step not in map(str, steps):
        raise ValueError(
            f"`--step` must be 'last', 'best' or a checkpoint of {workdir}, {', '.join(map(str, steps))}, got {step}."
        )
    return read_or_explain(int(step))
