"""Detects that a run has ended before this island joins, from the roster's folder and the checkpoint.

The roster's folder is shared by all islands, and holds the marker files "begun" and "ended". `total` is the run's
length in examples. `restored.clock` has the checkpoint's example counts, or is None without a checkpoint.
"""

import contextlib
import os

from crossover_jax import islands
from crossover_jax.islands.trainer.record import IslandRecord
from crossover_jax.islands.trainer.resume import Restored
from crossover_jax.islands.trainer.settings import Settings
from crossover_jax.trainer import processes
from crossover_jax.trainer.processes.log import log_traceback

ENDED = "ended"  # this file holds the number of examples at which the run ended


class Unfinished(RuntimeError):
    """An island has ended without the training that was asked for. A restart of it alone would not mend that."""


def has_nothing_left(workdir: os.PathLike, total: int, settings: Settings, restored: Restored) -> bool:
    """Whether the others have ended the run. Raises `ValueError` if a new run was given an old one's folder."""
    if processes.any_process(has_ended(settings.roster, total)):  # as soon as one host sees the file
        if settings.found and restored.clock is None:
            raise ValueError("`--roster` must be a new folder for a new run, got that of a run that has ended.")
        processes.say(
            f"the run has ended, at {total} examples: nothing is left for island {settings.name}. A new run needs "
            "a new --roster, and each island a new --workdir."
        )
        return True
    is_over = (
        restored.clock is not None and sum(restored.clock.values()) >= total and not restored.start.is_evaluation_due
    )
    if processes.any_process(is_over and not has_begun(settings.roster)):
        raise ValueError(f"`--workdir` must be a new folder for a new run, got {workdir}, whose run has ended.")
    return False


def require_final_model(record: IslandRecord | None, name: str) -> None:
    """Raise `Unfinished` unless this island's last checkpoint has the model of a whole run."""
    if record is None:
        raise Unfinished(f"island {name} has trained nothing, since the run of its --roster has ended.")
    if record.mean_of is None:
        raise Unfinished(
            f"island {name} has missed the end of the run, so its model is older than the run's: export an island "
            "that was there at the end."
        )
    if record.shortfall:
        raise Unfinished(record.shortfall)


def has_ended(roster: islands.Roster, total: int) -> bool:
    """Return whether the roster's folder marks the run as finished after at least `total` examples."""
    with contextlib.suppress(Exception):  # there is no such file yet, or no directory
        return isinstance(roster, islands.directory) and int((roster.path / ENDED).read_text()) >= total
    return False


def mark_ended(roster: islands.Roster, total: int) -> None:
    """Mark the run as finished in the roster's folder, if there is one, for islands that start later."""
    if isinstance(roster, islands.directory) and processes.is_first():
        try:
            (roster.path / ENDED).write_text(str(total))
        except Exception as error:  # the folder may be unreachable, and buckets raise their own error types
            log_traceback(error)
            processes.say(
                f"WARNING: the end of the run could not be marked in {roster.path} ({error}). An island that starts "
                "later may train on alone: run this command again once the folder can be written."
            )


def has_begun(roster: islands.Roster) -> bool:
    """Return whether training has begun according to the roster's folder, or True if that is unknown."""
    with contextlib.suppress(Exception):  # the folder is unreachable
        return not isinstance(roster, islands.directory) or (roster.path / "begun").exists()
    return True
