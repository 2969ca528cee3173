"""Decides where a run starts: from a new state, or from its newest undamaged checkpoint.

`first_or_restored` checks that the config may resume the checkpoint, reads the state, and converts it if the algorithm
or the number of workers has changed. `was` holds the checkpoint's settings and `now` the current ones, by dotted key.
Their extra key "data" lists the digests of the data, separated by commas, with the evaluation data last.
"""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, processes
from crossover_jax.trainer.checkpoints import Best, Damaged, Unreadable, parts, single_replica
from crossover_jax.trainer.checkpoints.conversion import find_earlier_shapes, start_workers
from crossover_jax.trainer.checkpoints.errors import describe_common_cause
from crossover_jax.trainer.checkpoints.project import find_shadowed_task
from crossover_jax.trainer.checkpoints.stored_run import OTHER_DATA, with_comparable_data
from crossover_jax.trainer.configs.keys import ALGORITHMS, KEYS, Plan, key_in_effect, keys_with, optimizer_family
from crossover_jax.trainer.core.program import Program, first_state
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.paths import RunPath, is_bucket
from crossover_jax.trainer.files.record import Hosts, Record
from crossover_jax.trainer.processes.log import log_traceback
from crossover_jax.trainer.settings.checks import as_json, complete_recorded_values
from crossover_jax.trainer.tasks.variables import by_name
from crossover_jax.workers.mesh import Workers

MATRICES = {"overlap": cj.overlap_matrix, "average": cj.average_matrix}
SCHEDULE_KEYS = ("steps", "epochs", "schedule.")
# Digests of the traced update, by their names in a record.
TRACED = {"pool and cut": "the program of optimizer and exchange", "table": "the table of exchanges"}
RESIZE_KEYS = keys_with(on_resume="resize")


class Resume(NamedTuple):
    """The user's options for resuming a checkpoint with changed settings."""

    matrix: str | None = None  # "overlap" or "average": how a different number of workers takes over
    allow: Sequence[str] = ()  # the config keys that may differ from the checkpoint's


SAME = Resume()


class Start(NamedTuple):
    """A state and its position in the run."""

    state: TrainState
    step: int = 0
    rollbacks: int = 0
    best: Best | None = None
    window: dict[str, Any] | None = None  # the training metrics accumulated since the last logged step
    is_evaluation_due: bool = False  # SIGTERM interrupted the evaluation at `step`, so it must be repeated
    changed: Sequence[str] = ()  # the keys that differ from the checkpoint's, among them "data" and "task"
    fingerprint: Mapping[str, Any] | None = None  # of a user's task
    history: Mapping[str, Any] | None = None  # the evaluations that the verdict compares
    record: Record | None = None  # of the checkpoint
    shadowed_task: str | None = None  # the file of the run's task, if this start has imported another of that name


def first_or_restored(
    workdir: RunPath,
    config: Plan,
    program: Program,
    workers: Workers,
    provenance: dict[str, Any],
    resume: Resume,
    hosts: Hosts | None = None,
) -> Start:
    """Restore the newest undamaged checkpoint, or initialize a new state if there is none. Sets damaged ones aside.

    `provenance` holds versions and digests, which are compared with those in the checkpoint. All processes must call
    this. Raises `ValueError` if the checkpoint was made with another config, and if all are damaged. With
    `hosts`, each process has its own `workdir`, whose newest checkpoint is the one that `hosts.reconcile` has chosen.
    """
    now = as_json(config) | {"data": provenance["data"]}

    def restore_target(record: Record) -> TrainState:
        check_record(workdir, with_comparable_data(record, config, program.task), now, resume)
        return stored_shapes(record, config, program, workers)

    pretrained = program.task.pretrained
    if hosts is not None:
        newest, damaged = parts.restore_newest(workdir, restore_target), {}
    else:
        newest, damaged = read_newest(workdir, restore_target, None if pretrained is None else pretrained.params)
    if newest is None:
        if damaged:
            raise ValueError(
                f"`workdir` must hold a whole checkpoint, got {workdir} where all {len(damaged)} are damaged; nothing "
                f"was deleted: name another one to begin anew.{describe_common_cause(damaged.values())}"
            ) from damaged[max(damaged)]
        return _initialize_new_run(program, workers)
    record, state = newest
    record = with_comparable_data(record, config, program.task)
    if damaged:
        checkpoints.set_aside(workdir, list(damaged))
        processes.say(f"going back to step {record.step}; the damaged are in {workdir / checkpoints.DAMAGED}")
    if state is None:  # a large run stores no arrays at step 0
        return _initialize_new_run(program, workers)
    _warn_of_differences(now, provenance, record)
    state = _convert_state(state, record, now, program, workers, resume)
    shadowed_task = None if "task" in resume.allow else find_shadowed_task(record.project, config.task)
    return start_at(record, state, now)._replace(shadowed_task=shadowed_task)


def check_record(workdir: RunPath, record: Record, now: dict[str, Any], resume: Resume) -> None:
    """Raise `ValueError` unless a run on a mesh with the settings `now` may resume this checkpoint."""
    if record.written_by:
        raise ValueError(
            f"`workdir` must hold a run of `train`, got {workdir}, {record.written_by}'s: name another one."
        )
    check_config(settings_of(record), now, resume, given=record.given_values)


def _initialize_new_run(program: Program, workers: Workers) -> Start:
    state = first_state(program, workers)
    cj.check_copies(state)
    return Start(state)


def start_at(record: Record, state: TrainState, now: dict[str, Any]) -> Start:
    """Return the position at which a run with the settings `now` goes on from a checkpoint."""
    is_comparable = _has_same_eval_data(record, now["data"])
    return Start(
        state,
        step=record.step,
        rollbacks=record.rollbacks,
        best=record.best if is_comparable else None,
        window=record.log,
        is_evaluation_due=record.evaluation_due,
        changed=_changed_keys(settings_of(record), now),
        fingerprint=record.fingerprint,
        history=record.history if is_comparable else None,
        record=record,
    )


def _convert_state(
    state: TrainState, record: Record, now: dict[str, Any], program: Program, workers: Workers, resume: Resume
) -> TrainState:
    """Convert a restored state to this run's algorithm and number of workers. Its arrays may be deleted."""
    was = complete_recorded_values(settings_of(record))
    old = record.num_workers
    new = now["num_workers"]
    is_replica = record.single_replica
    # Averaged gradients never bring workers together, so they must begin equal, as in a new run.
    needs_equal_workers = now["algorithm"] == "allreduce" and was["algorithm"] != "allreduce"
    if is_replica or needs_equal_workers or not _has_same_leaves(state, _abstract_state(old, new, program, workers)):
        source = "a single replica" if is_replica else f"{was['algorithm']} with {was['optimizer']}"
        processes.say(
            f"resuming {source} as {now['algorithm']} with {now['optimizer']}: all {new} begin from the mean of the "
            "earlier workers. Weights, the optimizer's moments, the schedule and the position in the data carry over; "
            "the rest of the algorithm's state begins anew."
        )
        replica = state
        if not is_replica:
            replica = single_replica.make_replica(state)
            for leaf in jax.tree.leaves(state):  # the devices may have no room for both states
                leaf.delete()
        return start_workers(replica, was, now, program, workers, record.step)
    if was["algorithm"] != now["algorithm"]:
        processes.say(f"resuming {was['algorithm']} as {now['algorithm']}: the workers' whole state carries over.")
    has_other_hosts = record.hosts is not None and len(record.hosts.folders) != jax.process_count()
    if has_other_hosts:
        processes.say(f"resuming {was['num_workers']} workers as the {old} whose state these hosts have")
    if old == new and not (has_other_hosts and resume.matrix == "average"):
        return state
    assert resume.matrix is not None  # otherwise `check_config` has raised
    processes.say(f"resuming {old} workers on {new}: {resume.matrix}")
    target = cj.abstract_copies(program.shapes, workers, specs=program.specs)
    resize = partial(cj.resize, matrix=MATRICES[resume.matrix](old, new))
    return jax.jit(resize, out_shardings=jax.tree.map(lambda x: x.sharding, target))(state)


def _has_same_leaves(state: TrainState, other: TrainState) -> bool:
    """Whether two states have leaves of the same names, shapes and dtypes."""

    def describe(tree: TrainState) -> dict[str, Any]:
        return {name: (leaf.shape, leaf.dtype) for name, leaf in by_name(tree).items()}

    return describe(state) == describe(other)


def settings_of(record: Record) -> dict[str, Any]:
    """Return the settings of a checkpoint's run, with the digests of its data."""
    return record.run_config | {"data": record.data}


def _has_same_eval_data(record: Record, digests: str) -> bool:
    return record.data.endswith(digests.rpartition(", ")[2])


@processes.busy_with("restoring the newest checkpoint")
def read_newest(
    workdir: RunPath, like: Callable[[Record], TrainState], first_params: Any = None
) -> tuple[tuple[Record, TrainState | None] | None, dict[int, Damaged]]:
    """Return the record and state of the newest undamaged checkpoint, or None, and the damaged steps."""

    def read_with_retry(step: int) -> tuple[Record, TrainState | None]:
        if is_bucket(workdir):  # a failure may be an outage: listing the steps waits for its end, then retry
            with contextlib.suppress(Damaged, Unreadable):
                return read(workdir, step, like, first_params)
            checkpoints.steps(workdir)
        return read(workdir, step, like, first_params)

    def warn_of_damage(step: int, error: Damaged) -> None:
        log_traceback(error)
        processes.say(f"WARNING: the checkpoint of step {step} is damaged: {error}")

    return checkpoints.try_newest_first(workdir, read_with_retry, warn_of_damage)


def read(
    workdir: RunPath, step: int, like: Callable[[Record], TrainState], first_params: Any = None
) -> tuple[Record, TrainState | None]:
    """Restore, verify and migrate one checkpoint's record and, if it has one, its state, placed as `like(record)` says.

    If one process fails, all raise. They raise `Damaged` only if no process had another kind of error.
    """
    record, placement, state, error = None, None, None, None
    try:
        record = checkpoints.load_record(workdir, step)
        placement = like(record)
        if record.has_state:
            state = checkpoints.restore(workdir, record, placement, first_params)
    except Exception as caught:
        error = caught
    message = processes.gather_errors(error)
    is_other_error = error is not None and not isinstance(error, Damaged)
    if message and processes.any_process(is_other_error):
        raise error if error is not None and is_other_error else Unreadable(message)
    if message:
        raise Damaged(message) from error
    assert record is not None
    if state is not None:
        checkpoints.verify(record, state)
        state = checkpoints.migrate(record, state, placement)
    return record, state


def _warn_of_differences(now: dict[str, Any], provenance: dict[str, Any], record: Record) -> None:
    """Report the settings and versions that have changed since the checkpoint, and so may change the results."""
    was = complete_recorded_values(settings_of(record))
    changed = _changed_keys(settings_of(record), now)
    for key in changed:
        effect = ": the schedule of the learning rate changes from here on" if key.startswith(SCHEDULE_KEYS) else ""
        processes.say(f"{key} is {now.get(key)}, and was {was.get(key)}{effect}")
    if "num_workers" in changed:
        return
    has_other_code = record.provenance.get("code") != provenance.get("code")
    for name, value in provenance.items():
        if name == "data" or (name in TRACED and (changed or has_other_code)):
            continue  # this difference follows from changed settings or versions, which are reported themselves
        if (before := record.provenance.get(name, value)) != value:
            what = TRACED.get(name, name)
            processes.say(f"WARNING: {what} is {value}, the checkpoint was made with {before}: not the same bits")


def _changed_keys(was: dict[str, Any], now: dict[str, Any]) -> list[str]:
    """Return the config keys whose change matters to a resumed run, without those that only follow from another."""
    was = {key: value for key, value in complete_recorded_values(was).items() if key in now or key in was}
    for old in [key for key in was if key.startswith(f"{was.get('optimizer')}.")]:
        if (new := key_in_effect(old, now.get("optimizer", ""))) != old:  # it has moved to another optimizer's group
            was |= {new: was[old], old: now[old]}
    changed = [key for key in {**was, **now} if was.get(key) != now.get(key)]
    changed = [key for key in changed if key not in keys_with(on_resume="free")]

    def follows_another(name: str) -> bool:
        """Whether this key has changed only as a consequence of another key's change."""
        key = KEYS[name]
        if key.follows:  # a commit counts only if both configs have one, of the same repository
            return None in (was.get(name), now.get(name)) or any(cause in changed for cause in key.follows)
        if name == "optimizer":
            return "algorithm" in changed and now["optimizer"] in optimizer_family(was["optimizer"])
        readers = [*key.unmet_readers(was), *key.unmet_readers(now)]
        # The changed keys that make one of the two runs ignore this key.
        causes = {reader.cause for reader in readers if reader.cause in changed}
        if key in ALGORITHMS:
            return bool(causes)
        return key.is_open and "optimizer" in causes

    return [name for name in changed if name not in KEYS or not follows_another(name)]


def check_config(
    was: dict[str, Any],
    now: dict[str, Any],
    resume: Resume,
    *,
    resizes: bool = True,
    given: Mapping[str, Any] | None = None,
) -> None:
    """Raise `ValueError` if the config differs from the checkpoint's in keys that `resume` does not allow.

    `resizes` says that the checkpoint holds all workers, so changing their number needs `resume.matrix`. `given` are
    the values that the user had set, if these are known.

    >>> check_config({"seed": 0, "on_nan": "stop"}, {"seed": 1, "on_nan": "rollback"}, Resume(allow=["seed"]))
    >>> check_config({"seed": 0}, {"seed": 1}, Resume())
    Traceback (most recent call last):
    ValueError: `workdir` must hold a run of this config, but in its checkpoint seed is 0, not 1: name another one, ...
    """
    changed = _changed_keys(was, now)
    was = complete_recorded_values(was)
    if "batch_size" in changed:  # steps, schedules and the position in the data count batches
        raise ValueError(
            f"`config.batch_size` must stay {was['batch_size']} in this workdir, got {now['batch_size']}: name another."
        )
    allowed = set(resume.allow)
    if resizes:
        allowed.discard("num_workers")  # only --resume_workers allows this change
        if resume.matrix is not None:
            allowed.update(RESIZE_KEYS)
    forbidden = [key for key in changed if key not in allowed]
    if not forbidden:
        return
    flags = []
    keys_to_allow = forbidden
    if resizes and "num_workers" in forbidden:
        flags.append("--resume_workers=overlap")
        keys_to_allow = [key for key in forbidden if key not in RESIZE_KEYS]
    if keys_to_allow:
        flags.append(f"--allow_config_change={','.join(keys_to_allow)}")
    details = "; ".join(f"{key} is {was.get(key)}, not {now.get(key)}" for key in forbidden)
    unset = [key for key in forbidden if given is not None and key not in (*given, "data")]
    cause = f"the trainer chose {', '.join(unset)} when that run began, and " if unset else ""
    if "data" in forbidden:
        details += f" ({OTHER_DATA})"
    raise ValueError(
        f"`workdir` must hold a run of this config, but {cause}in its checkpoint {details}: name another one, or pass "
        f"{' and '.join(flags)}."
    )


def stored_shapes(record: Record, config: Plan, program: Program, workers: Workers) -> TrainState:
    """Return the shapes that the checkpoint must have, placed on this run's devices."""
    old = record.num_workers
    new = config.num_workers
    shapes = find_earlier_shapes(complete_recorded_values(settings_of(record)), config, program)
    if shapes is None and not record.single_replica:
        return _abstract_state(old, new, program, workers)
    shapes = shapes or program.shapes
    specs = program.specs
    if specs is not None:
        specs = specs._replace(algorithm=cj.state_specs(shapes.algorithm, shapes.params, specs.params))
    placed = cj.abstract_copies(shapes, workers, specs=specs)
    if record.single_replica:
        return single_replica.abstract_replica(placed)
    return placed if old == new else checkpoints.shard_for_resize(cj.abstract_copies(shapes, old), workers)


def _abstract_state(old: int, new: int, program: Program, workers: Workers) -> TrainState:
    """Return shapes and shardings for the state of `old` workers on the devices of the `new` ones."""
    if old == new:
        return cj.abstract_copies(program.shapes, workers, specs=program.specs)
    # Derive the shapes from the new state, because the current settings may be invalid for the old number of workers.
    resize = partial(cj.resize, matrix=cj.average_matrix(new, old))
    return checkpoints.shard_for_resize(jax.eval_shape(resize, cj.abstract_copies(program.shapes, new)), workers)
