"""Where a run starts: at its first step, or after its newest undamaged checkpoint, on the same or other workers."""

import pathlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import ml_collections
from jax.sharding import Mesh

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, processes
from crossover_jax.trainer.checkpoints import Damaged
from crossover_jax.trainer.core.program import Program
from crossover_jax.trainer.core.settings import as_json, completed
from crossover_jax.trainer.core.step import TrainState

MATRICES = {"overlap": cj.overlap_matrix, "average": cj.average_matrix}
# No effect on results.
FREE = ("dataset.data_dir", "dataset.num_threads", "checkpoint.every", "checkpoint.keep", "on_nan", "max_rollbacks")
OF_WORKERS = ("num_workers", "simulate", "inner.fsdp", "inner.tensor")  # may change with --resume_workers


class Resume(NamedTuple):
    """The allowed differences from the run that left the checkpoint."""

    matrix: str | None = None  # "overlap" or "average": how a different number of workers takes over
    allow: Sequence[str] = ()  # config keys


SAME = Resume()


class Start(NamedTuple):
    """A state and its position in the run. `best` is the step and the score of the best averaged model so far."""

    state: TrainState
    step: int = 0
    rollbacks: int = 0
    best: tuple[int, float] | None = None
    log: dict[str, Any] | None = None  # `report.Log.state`


def first_or_restored(
    workdir: pathlib.Path,
    config: ml_collections.ConfigDict,
    program: Program,
    workers: Mesh | int,
    provenance: dict[str, Any],
    resume: Resume,
) -> Start:
    """The newest undamaged checkpoint of `workdir`, or the first state if there is none. Sets damaged ones aside.

    `provenance` holds versions and digests, which are compared with those in the checkpoint. All processes must call
    this. Raises `ValueError` if the checkpoint was made with another config, and if all are damaged.
    """
    now = as_json(config) | {"data": provenance["data"]}

    def like(record: dict[str, Any]) -> TrainState:
        check_config(record["config"], now, resume)
        return _like(record["num_workers"], config.num_workers, program, workers)

    found, damaged = read_newest(workdir, like)
    if found is None:
        if damaged:
            raise ValueError(
                f"`workdir` must hold a whole checkpoint, got {workdir} where all {len(damaged)} are damaged; nothing "
                "was deleted: name another one to begin anew."
            )
        state = cj.copies(program.init, workers, specs=program.specs)
        cj.check_copies(state)
        return Start(state)
    record, state = found
    num_workers = record["num_workers"]
    if damaged:
        checkpoints.set_aside(workdir, damaged)
        processes.say(f"going back to step {record['step']}; the damaged are in {workdir / checkpoints.DAMAGED}")
    if num_workers == config.num_workers:
        _warn_of_differences(provenance, record["provenance"])
    else:
        assert resume.matrix is not None  # otherwise `check_config` has raised
        processes.say(f"resuming {num_workers} workers on {config.num_workers}: {resume.matrix}")
        resize = partial(cj.resize, matrix=MATRICES[resume.matrix](num_workers, config.num_workers))
        target = cj.abstract_copies(program.shapes, workers, specs=program.specs)
        state = jax.jit(resize, out_shardings=jax.tree.map(lambda x: x.sharding, target))(state)
    is_comparable = record["config"]["data"].endswith(provenance["data"].rpartition(", ")[2])  # the same evaluation set
    best = tuple(record["best"]) if record["best"] and is_comparable else None
    return Start(state, record["step"], record["rollbacks"], best, record["log"])


def read_newest(
    workdir: pathlib.Path, like: Callable[[dict[str, Any]], TrainState]
) -> tuple[tuple[dict[str, Any], TrainState] | None, list[int]]:
    """What `read` finds in the newest whole checkpoint, None if there is none, and the damaged steps."""

    def tell(step: int, error: Damaged) -> None:
        processes.say(f"WARNING: the checkpoint of step {step} is damaged: {error}")

    return checkpoints.newest_whole(workdir, lambda step: read(workdir, step, like), tell)


def read(
    workdir: pathlib.Path, step: int, like: Callable[[dict[str, Any]], TrainState]
) -> tuple[dict[str, Any], TrainState]:
    """The record and the state of one checkpoint; `like` gives the placement of the state for a record.

    If one process finds damage, all processes raise `Damaged`.
    """
    record, state, error = {}, None, None
    try:
        record = checkpoints.read_record(workdir, step)
        state = checkpoints.restore(workdir, record, like(record))
    except (Damaged, ValueError) as caught:
        error = caught
    message = processes.failures(error)
    if isinstance(error, ValueError):
        raise error
    if message:
        raise Damaged(message)
    checkpoints.verify(record, state)
    assert state is not None
    return record, state


def _warn_of_differences(provenance: dict[str, Any], recorded: dict[str, Any]) -> None:
    for name, value in provenance.items():
        if (was := recorded.get(name)) != value:
            processes.say(f"WARNING: {name} is {value}, the checkpoint was made with {was}: not the same bits")


def check_config(was: dict[str, Any], now: dict[str, Any], resume: Resume) -> None:
    """Raise `ValueError` with the keys that differ but must not.

    >>> check_config({"seed": 0, "on_nan": "stop"}, {"seed": 1, "on_nan": "rollback"}, Resume(allow=["seed"]))
    >>> check_config({"seed": 0}, {"seed": 1}, Resume())
    Traceback (most recent call last):
    ValueError: `workdir` must hold a run of this config, but in its checkpoint seed is 0, not 1: name another one, ...
    """
    was = {key: value for key, value in completed(was).items() if key in now or key in was}
    changed = [key for key in {**was, **now} if was.get(key) != now.get(key) and key not in FREE]
    if "batch_size" in changed:  # steps, schedules and the position in the data count batches
        raise ValueError(
            f"`config.batch_size` must stay {was['batch_size']} in this workdir, got {now['batch_size']}: name another."
        )
    allowed = {*resume.allow} - {"num_workers"} | {*(OF_WORKERS if resume.matrix else ())}  # resizing needs a matrix
    if wrong := [key for key in changed if key not in allowed]:
        found = "; ".join(f"{key} is {was.get(key)}, not {now.get(key)}" for key in wrong)
        flags = []
        if "num_workers" in wrong:
            flags.append("--resume_workers=overlap")
        if keys := [key for key in wrong if not (flags and key in OF_WORKERS)]:
            flags.append(f"--allow_config_change={','.join(keys)}")
        raise ValueError(
            f"`workdir` must hold a run of this config, but in its checkpoint {found}: name another one, or pass "
            f"{' and '.join(flags)}."
        )


def _like(old: int, new: int, program: Program, workers: Mesh | int) -> TrainState:
    """Shapes and placement of the state of `old` workers, which is spread over the devices of the `new` ones."""
    if old == new:
        return cj.abstract_copies(program.shapes, workers, specs=program.specs)
    # Made from the new state: a program for the old workers may be impossible with settings that are for the new ones.
    resize = partial(cj.resize, matrix=cj.average_matrix(new, old))
    return checkpoints.spread(jax.eval_shape(resize, cj.abstract_copies(program.shapes, new)), workers)
