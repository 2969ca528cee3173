"""`crossover-jax export` and `trainer.export`, which also write an island's model, or the mean of running islands."""

import os
import sys
from collections.abc import Callable, Collection, Sequence
from functools import partial

import crossover_jax as cj
from crossover_jax import islands
from crossover_jax._base.leaves import PyTree
from crossover_jax.commands.parser import parse
from crossover_jax.islands.commands.declarations import EXPORT
from crossover_jax.islands.observe import OBSERVER
from crossover_jax.islands.trainer.record import is_own_model, mean_of
from crossover_jax.trainer.export import Subject, describe_workers, run_command
from crossover_jax.trainer.export import export as export_run
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.reporting.summary import Figures
from crossover_jax.trainer.task import Task


def export(
    workdir: str | os.PathLike,
    out: str | os.PathLike,
    *,
    task: Task | Callable[..., Task] | str | None = None,
    algorithm: Callable[..., cj.Algorithm] | str | None = None,
    step: str | int = "last",
    workers: str | int = "mean",
    merge: bool = False,
    dtype: str | None = None,
    evaluate: str | bool = "auto",
    batch_norm: str = "recalibrate",
    examples: int = 8192,
    data_dir: str | None = None,
    base: str | None = None,
    roster: str | None = None,
    keys: str | None = None,
    plain_text: bool = False,
    trust_code: bool = False,
    allow_config_change: Collection[str] = (),
) -> Figures:
    """Write one model of a run or of its islands, as `crossover-jax export` does: completely or not at all.

    The other arguments, the result and the errors are those of `crossover_jax.trainer.export.export`.

    Args:
      step: a number, "best", or "last". An island's own model, which is not the mean of all, needs a number.
      roster: of running islands, whose mean is exported. `workdir` is then that of one of them.
      keys: the folder of these islands' keys.
      plain_text: whether these islands communicate without TLS.

    Raises:
      islands.LinkError: if no running island hands over its parameters.
    """
    describe = partial(_describe, _make_gatherer(roster, keys, plain_text), step)
    return export_run(
        workdir,
        out,
        task=task,
        algorithm=algorithm,
        step=step,
        workers=workers,
        merge=merge,
        dtype=dtype,
        evaluate=evaluate,
        batch_norm=batch_norm,
        examples=examples,
        data_dir=data_dir,
        base=base,
        trust_code=trust_code,
        allow_config_change=allow_config_change,
        describe=describe,
    )


def _make_gatherer(roster: str | None, keys: str | None, plain_text: bool) -> Callable[..., PyTree] | None:
    """Return a function that fetches the mean parameters of running islands, or None without a roster."""
    if (roster is not None) != bool(keys) + plain_text:
        raise ValueError(
            "`--roster` must come with one of `--keys` and `--plain_text`, and they with it: what travels between "
            "islands is encrypted, or said not to be."
        )
    if roster is None:
        return None
    return partial(islands.gather_mean, islands.roster_of(roster), tls=islands.Tls.of(keys, OBSERVER) if keys else None)


def _describe(gather: Callable[..., PyTree] | None, step: str | int, record: Record, worker: int | None) -> Subject:
    """Say whose model is exported. Raises `ValueError` for an island's own model, unless the user has named it."""
    # Islands have averaged their statistics. Recalibrating on local data would give each island a different model.
    is_mean = len(mean_of(record)) > 1
    if gather is not None or is_mean:
        return Subject("The average of the models of all islands", keeps_statistics=is_mean, fetch=gather)
    if not is_own_model(record):  # a mesh, or an island that has ended alone and so was the run's one worker
        return describe_workers(record._replace(written_by=None), worker)
    if step == "last" and worker is None:
        raise ValueError(
            f"`WORKDIR` must be that of an island that has the mean of all, got {record.location}, which is still "
            "training or has missed the end of its run: export an island that was there at the end, or running ones by "
            f"--roster, or pass --step={record.step} for this island's own model."
        )
    return Subject("The own model of one island")


def main(argv: Sequence[str]) -> None:
    """Run the command `export`."""
    run_command(export, parse(EXPORT, argv, fail=sys.exit))
