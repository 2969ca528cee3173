"""Train one island of a run: a separate process that exchanges segments with other islands in the background.

    python -m experiments.island --config=experiments/configs/lm.py --roster=runs/islands/roster --name=a \\
        --workdir=runs/islands/a --bind=127.0.0.1:0 --plain_text

The config is that of `train.py`, for `config.num_workers` islands. Of `config.crossover`, islands use cut, segments,
wire, rounds and `local_steps`. Learning rate and end follow the run's clock, the examples of all islands together.
After a crash, the same command resumes from a peer's state, or without peers from the checkpoint in --workdir.

workdir/metrics.jsonl   one row per line: own step, time, clock, loss, participation, step time
workdir/checkpoints     as in `train.py`, of this island alone
"""

import contextlib
import errno
import json
import pathlib
import sys
import time
import traceback
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from absl import app, logging
from absl import flags as absl_flags

if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[2])

from crossover_jax import islands
from crossover_jax.trainer import checkpoints, data, flags, island_flags, processes
from crossover_jax.trainer.checkpoints import Checkpoints, NotSaved
from crossover_jax.trainer.checkpoints.resume import read_newest
from crossover_jax.trainer.core.island_program import IslandProgram, make_island_program
from crossover_jax.trainer.core.program import place_workers
from crossover_jax.trainer.core.settings import run_identity, versions
from crossover_jax.trainer.core.step import Diverged, TrainState, fetch
from crossover_jax.trainer.files.workdir import METRICS, append, locked, open_workdir, saying

ENDED = "ended"  # file in the roster's directory: the clock at which the run has ended
AWAY = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE)  # of a roster that may soon have room, or be back
MISTAKES = (ValueError, data.DataMissing, Diverged, NotSaved, processes.Disagreement, islands.Superseded)


class Preempted(Exception):
    """This island was told to end before the run was complete. The same command resumes it."""


class Settings(NamedTuple):
    """The settings of one island that are not in the config."""

    roster: islands.Roster
    name: str
    tls: islands.Tls | None
    bind: str
    advertise: str | None = None
    found: bool | None = None
    patience: float = 60.0
    timeout: float = 10.0
    pace: float = 0.0  # seconds
    step_log: str | None = None


def train(
    config: Any, workdir: str | pathlib.Path, settings: Settings, *, devices: Sequence[jax.Device] | None = None
) -> TrainState:
    """Train on `devices` (default: all) until the run's clock reaches its end; returns this island's last state.

    If the others have come to that end before, there is nothing left to train, and it returns the state that it has.
    Raises `ValueError` for settings that do not fit together, `data.DataMissing`, `islands.NoState` if there is no
    state to start from or the roster is away, `islands.Superseded` if a newer process has taken the name, `Diverged`,
    `NotSaved`, and `Preempted` after SIGTERM.
    """
    with contextlib.ExitStack() as stack:
        with processes.agreement() as fields:
            fields |= {**run_identity(config), "--name": settings.name}
            workdir = open_workdir(workdir)
            if processes.is_first():
                stack.enter_context(locked(workdir))
            alone = config.copy_and_resolve_references()
            alone.num_workers, alone.batch_size = 1, config.batch_size // config.num_workers
            made = make_island_program(config, place_workers(alone, devices or jax.devices()))
        record, state = restored(workdir, made)
        ended = Exception("it has ended") if has_ended(settings.roster, made.total) else None
        if processes.failures(ended):  # as soon as one host sees the file
            if settings.found and record is None:
                raise ValueError("`--roster` must be a new folder for a new run, got that of a run that has ended.")
            processes.say(
                f"the run has ended, at {made.total} examples: nothing is left for island {settings.name}. A new run "
                "needs a new --roster, and each island a new --workdir."
            )
            return state
        is_over = record is not None and sum(record["clock"].values()) >= made.total
        if processes.failures(Exception() if is_over and not has_begun(settings.roster) else None):
            raise ValueError(f"`--workdir` must be a new folder for a new run, got {workdir}, whose run has ended.")
        island = islands.Island(
            settings.roster,
            settings.name,
            like=state.params,
            tls=settings.tls,
            bind=settings.bind,
            advertise=settings.advertise,
            patience=settings.patience,
            timeout=settings.timeout,
            seed=config.seed,
            **made.exchange,
        )
        stack.callback(island.leave)
        try:
            state = island.join(state, record and record["clock"], found=settings.found)
        except OSError as error:
            if error.errno not in AWAY:
                raise
            raise islands.NoState(f"`--roster` cannot be used now: {error}") from error
        processes.say(f"{island.life} begins from {island.status()['origin']}, at {island.clock:.0f} examples")
        return _Run(made, workdir, settings, island, record).run(state)


class _Run:
    """The training loop of one island."""

    def __init__(
        self,
        made: IslandProgram,
        workdir: pathlib.Path,
        settings: Settings,
        island: islands.Island,
        record: dict[str, Any] | None,
    ):
        self.made, self.workdir, self.settings, self.island = made, workdir, settings, island
        self.own_step = record["step"] + 1 if record else 0  # what a peer gives has no checkpoint of its own yet
        self.seconds: list[tuple[float, float]] = []  # per step since the last row: total, exchange
        self.unread: list[Any] = []

    def run(self, state: TrainState) -> TrainState:
        made, island, config = self.made, self.island, self.made.config
        batches = made.batches(island.life, island.clock)
        every = config.checkpoint.every
        saves = Checkpoints(self.workdir, config.checkpoint.keep) if every else None
        with processes.Preemption() as preemption, contextlib.closing(saves) if saves else contextlib.nullcontext():
            if (
                saves and saves.last is None
            ):  # from now on a run that has begun can go on, even if all islands are killed
                self.save(saves, state)
            # The clock advances while a row is written, so check only once whether this step was the last.
            is_last = island.clock >= made.total
            while not is_last and not preemption.reached(self.own_step):
                state = self.step(state, next(batches))
                is_last = island.clock >= made.total
                if is_last or self.own_step % config.log_every == 0:
                    self.row(made.evaluate(self.own_step, state) if is_last else {})
                if saves and self.own_step % every == 0:
                    self.save(saves, state)
            if saves and (not saves.wait() or saves.last != self.own_step):
                self.save(saves, state)
                (saves.end if is_last else saves.wait)()
        if not is_last:
            raise Preempted(f"{island.life} ended at its step {self.own_step} by SIGTERM: the same command goes on.")
        if isinstance(self.settings.roster, islands.directory) and processes.is_first():
            with contextlib.suppress(Exception):  # the roster may be away, and buckets have errors of their own
                (self.settings.roster.path / ENDED).write_text(str(made.total))
        return state

    def step(self, state: TrainState, batch: Any) -> TrainState:
        made, island, began = self.made, self.island, time.perf_counter()
        state, metrics = made.step(state, batch, self.own_step, made.rate(island.clock), island.life)
        self.own_step += 1
        jax.block_until_ready(self.unread[-1:])  # one step late, as in train.py
        self.unread.append(metrics)
        if self.settings.pace:
            jax.block_until_ready(metrics)
            time.sleep(max(0.0, self.settings.pace - (time.perf_counter() - began)))
        stepped = time.perf_counter()
        try:
            params = island.exchange(state.params, state, delivered=made.examples)
        except islands.LongAway as error:
            processes.say(str(error))
            return island.join(state, island.counts)  # if no peer is left, it keeps its own state
        ended = time.perf_counter()
        self.seconds.append((ended - began, ended - stepped))
        if self.settings.step_log and processes.is_first():
            loss = float(np.mean(processes.fetch(metrics["loss"])))
            line = f"{time.time():.4f} {island.clock:.0f} {ended - began:.5f} {ended - stepped:.5f} {loss:.5f}\n"
            with saying("--step_log"), open(self.settings.step_log, "a") as file:
                file.write(line)
        return state._replace(params=params)

    def row(self, more: dict[str, float]) -> None:
        """Add a row of metrics. Raises `Diverged`."""
        found = fetch(self.own_step - len(self.unread) + 1, self.unread, self.made.program.leaves)
        whole, exchange = np.array(self.seconds).T if self.seconds else np.zeros((2, 1))
        status = self.island.status()
        row = {
            "step": self.own_step,
            "time": time.time(),
            "life": self.island.life,
            "clock": status["total"],
            "train/loss": float(found["loss"].mean()),
            "learning_rate": self.made.rate(status["total"]),
            "participation": status["exchanged"] / max(status["due"], 1),
            "islands": 1 + len(status["members"]),
            "distance": status["distance"],
            "step_seconds": float(np.median(whole)),
            "step_seconds_p99": float(np.quantile(whole, 0.99)),
            "exchange_seconds": float(np.median(exchange)),
            "errors": status["errors"],
            **more,
        }
        if processes.is_first():
            with saying(METRICS):
                append(self.workdir / METRICS, json.dumps(row) + "\n")
        self.unread, self.seconds = [], []

    def save(self, saves: Checkpoints, state: TrainState) -> None:
        record = {
            "examples": int(self.island.clock),
            "rollbacks": 0,
            "num_workers": 1,
            "config": self.made.record,
            "provenance": versions(),
            "clock": self.island.counts,
            "best": None,
        }
        saves.save(self.own_step, state, record)


def has_ended(roster: islands.Roster, total: int) -> bool:
    """Whether an island has written into the roster's directory that the run's clock has come to `total` or more."""
    with contextlib.suppress(Exception):  # there is no such file yet, or no directory
        return isinstance(roster, islands.directory) and int((roster.path / ENDED).read_text()) >= total
    return False


def has_begun(roster: islands.Roster) -> bool:
    """False if the roster's directory says that nothing has been delivered yet."""
    with contextlib.suppress(Exception):  # the directory is away
        return not isinstance(roster, islands.directory) or (roster.path / "begun").exists()
    return True


def restored(workdir: pathlib.Path, made: IslandProgram) -> tuple[dict[str, Any] | None, TrainState]:
    """The record and the state of the newest undamaged checkpoint, or None and the first state."""
    first = made.init()
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), first)
    found, damaged = read_newest(workdir, lambda record: like)
    checkpoints.set_aside(workdir, damaged)
    return found or (None, first)


def settings_of_flags() -> Settings:
    """Raises `ValueError` for missing flags."""
    if island_flags.ROSTER.value is None or island_flags.NAME.value is None or flags.WORKDIR.value is None:
        raise ValueError(
            "`--roster`, `--name` and `--workdir` must be given: where islands find each other, and this one."
        )
    for flag in (flags.RESUME_WORKERS, flags.ALLOW_CONFIG_CHANGE, flags.PROFILE, flags.WANDB):
        if flag.present:
            raise ValueError(f"`--{flag.name}` must be left out for an island, which does not read it.")
    if bool(island_flags.KEYS.value) == island_flags.PLAIN_TEXT.value:
        raise ValueError(
            "one of `--keys` and `--plain_text` must be given: what travels is encrypted, or said not to be."
        )
    return Settings(
        islands.roster_of(island_flags.ROSTER.value),
        island_flags.NAME.value,
        islands.Tls.of(island_flags.KEYS.value, island_flags.NAME.value) if island_flags.KEYS.value else None,
        island_flags.BIND.value,
        island_flags.ADVERTISE.value,
        island_flags.FOUND.value,
        island_flags.PATIENCE.value,
        island_flags.TIMEOUT.value,
        island_flags.PACE_MS.value / 1e3,
        island_flags.STEP_LOG.value,
    )


def main(argv: list[str]) -> None:
    """Reports a user's mistake in one sentence."""
    del argv
    if not absl_flags.FLAGS["verbosity"].present:
        logging.set_verbosity(logging.WARNING)
    # The training loop and the network thread share one interpreter. By default, a thread that waits for it asks every
    # 5 ms, which would be a twelfth of a step of 60 ms.
    sys.setswitchinterval(5e-4)
    try:
        settings = settings_of_flags()
        flags.join_processes()
        train(flags.CONFIG.value, str(flags.WORKDIR.value), settings)
    except (Preempted, islands.NoState) as error:  # an island that has the run's state may start later
        processes.say(str(error))
        if error.__cause__ is not None:  # only one host of several has seen this, and the others wait for it
            processes.leave(processes.PREEMPTED)
        sys.exit(processes.PREEMPTED)
    except MISTAKES as error:
        logging.debug("", exc_info=True)
        processes.leave(f"error: {error}")
    except Exception:
        if jax.process_count() == 1:
            raise
        processes.leave(traceback.format_exc())


if __name__ == "__main__":
    app.run(main, flags_parser=flags.parse_flags)
