"""Restores an island's newest undamaged checkpoint."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax

from crossover_jax._base.outer_state import OuterState
from crossover_jax.islands.trainer import outer_state
from crossover_jax.islands.trainer.record import island_record
from crossover_jax.trainer import checkpoints, processes
from crossover_jax.trainer.checkpoints.resume import Resume, Start, check_config, read_newest, settings_of, start_at
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.files.record import Record


class Restored(NamedTuple):
    """Where an island starts, before it has met its peers."""

    start: Start
    clock: dict[str, float] | None = None  # the saved progress counters; None without a checkpoint
    outer_state: OuterState | None = None  # if the island takes outer steps
    damaged: Sequence[int] = ()  # the checkpoints' steps if all are damaged; they are moved aside once it has a state


def restore_island(workdir: RunPath, described: dict[str, Any], first: TrainState, resume: Resume) -> Restored:
    """Restore an island's newest undamaged checkpoint, or else start from `first`, which may be abstract.

    `described` is what the island records as its config. All its processes must call this. Damaged checkpoints are set
    aside if an older one is whole. Raises `ValueError` if the checkpoint was made with another config.
    """
    now = described["given"] | {"data": described["data"]}

    def restore_target(record: Record) -> Any:
        if island_record(record) is None:
            raise ValueError(f"`workdir` must be an island's, got {workdir} with a run of `train`: name another one.")
        check_config(settings_of(record), now, resume, resizes=False)
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), first)
        return outer_state.stored_like(record, shapes)

    newest, damaged = read_newest(workdir, restore_target)
    if newest is None:
        return Restored(Start(first), damaged=list(damaged))
    checkpoints.set_aside(workdir, list(damaged))
    record, state = newest
    assert state is not None  # islands omit nothing
    state, saved_outer_state = outer_state.split(record, state)
    start = start_at(record, state, now)._replace(
        step=record.step + 1,  # a peer's state may replace this one, and then needs a number that is still free
        window=record.log if record.evaluation_due else None,
    )
    return Restored(start, record.extras["clock"], saved_outer_state)


def warn_of_new_site_data(start: Start) -> None:
    """Warn that an island which resumes with changed data may leave out new examples.

    How many steps an island has left depends on its peers, so its unread examples cannot be counted.
    """
    if "data" in start.changed:
        processes.say(
            "WARNING: this island's data have changed, and it goes on in the middle of their new order. Each new "
            "example is sure to be trained only if two more epochs follow: raise `config.epochs` on all islands."
        )
