"""Runs one island's training steps and exchanges, and builds its metrics and checkpoint metadata.

The clock counts the examples that all islands together have trained on. `sites.turn` is the plan for the next step,
which includes the run's length and whether to wait for peers. `island_program` holds the compiled step and the data.
"""

import contextlib
import time
from collections.abc import Callable, Generator
from typing import Any

import jax
import numpy as np

from crossover_jax import islands
from crossover_jax._base.leaves import travels, widened
from crossover_jax.islands.network.stream import DEFAULT_PURPOSE, PURPOSES
from crossover_jax.islands.trainer import joining as island_joining
from crossover_jax.islands.trainer.joining import say_above_bar
from crossover_jax.islands.trainer.outer_state import attach_outer_state
from crossover_jax.islands.trainer.program import (
    IslandProgram,
)
from crossover_jax.islands.trainer.record import WRITER, IslandRecord
from crossover_jax.islands.trainer.settings import Settings
from crossover_jax.islands.trainer.sites import Sites
from crossover_jax.islands.trainer.statistics import describe_gap, statistics_gap
from crossover_jax.trainer import hooks, processes
from crossover_jax.trainer.checkpoints.facts import model_facts
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.workdir import Row, warn_on_write_error
from crossover_jax.trainer.hooks import Step
from crossover_jax.trainer.loop import Position
from crossover_jax.trainer.reporting import report
from crossover_jax.trainer.reporting.baseline import make_criteria
from crossover_jax.trainer.reporting.verdict import Criteria
from crossover_jax.trainer.reporting.window import Metrics, Summary
from crossover_jax.trainer.settings.checks import device_counts, versions

PyTree = Any
POLL_SECONDS = 0.05  # seconds between two looks at the peers while an island waits
IDLE_EXCHANGE_SECONDS = 5.0  # seconds between exchanges while waiting, unless a joining peer needs the state
TAGS = report.TAGS | {
    "clock": "progress/clock",
    "exchange_seconds": "islands/exchange_seconds",
    "participation": "islands/participation",
    "goodput": "islands/goodput",
    "actual_share": "islands/actual_share",
    "islands": "islands/in_view",
    "share": "islands/share",
    "own_epochs": "islands/own_epochs",
    "distance": "islands/consensus_distance",
}


class IslandJob:
    """The `loop.Job` of an island. `record` is that of the checkpoint that it resumes."""

    def __init__(
        self,
        island_program: IslandProgram,
        settings: Settings,
        island: islands.Island,
        sites: Sites,
        record: IslandRecord | None,
    ):
        self.island_program = island_program
        self.task = island_program.program.task
        self.settings = settings
        self.island = island
        self.sites = sites
        self.rows: list[Row] = []
        self.labels = report.Labels(TAGS, ("islands",), island.name)
        self.leaves = island_program.program.leaves
        self.evaluator = island_program.evaluate
        self.mean_of: list[str] | None = None  # the islands that have ended with the same model as this one
        self.shortfall: str | None = None  # what that model lacks of the training that was asked for
        criteria = make_criteria(island_program.config, self.task, island_program.program.shapes.model_state)
        self._criteria = criteria._replace(has_state=False, has_batch_norm=False)  # that advice is for a mesh
        self._sent_before = record.sent_bytes if record else {}
        self._state_bytes = sum(
            leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(island_program.program.shapes)
        )
        if (
            "algorithm" in island_program.exchange
        ):  # only DiLoCo has this key; it also saves slow weights and outer momentum
            leaves = filter(travels, jax.tree.leaves(island_program.program.shapes.params))
            self._state_bytes += 2 * sum(leaf.size * np.dtype(widened(leaf.dtype)).itemsize for leaf in leaves)
        self._last: Step | None = None
        # For each step since the last logged row: (total seconds, seconds in the exchange).
        self._seconds: list[tuple[float, float]] = []

    @property
    def num_steps(self) -> int:
        return max(1, round(self.sites.turn.total / self.island_program.batch_size))

    @property
    def steps_per_epoch(self) -> float:
        return self.sites.turn.epoch / self.island_program.batch_size

    @property
    def criteria(self) -> Criteria:
        """The criteria by which the run's results are judged for its closing warnings."""
        return self._criteria._replace(ends_with_mean=len(self.mean_of or ()) > 1)

    def position(self, step: int) -> Position:
        """Return the run's progress, measured by the examples that all islands have trained on."""
        clock = self.island.clock  # read once: it advances in the background
        return Position(step, clock / self.island_program.batch_size, is_last=clock >= self.sites.turn.total)

    def batches(self) -> Generator[PyTree, None, None]:
        """Yield this island's part of each batch, which changes as islands with the same data come or go."""
        while True:
            rows = self.sites.rows
            with contextlib.closing(
                self.island_program.batches(self.island.life, self.sites.turn.site_trained, rows)
            ) as batches:
                yield next(batches)
                while self.sites.rows == rows:
                    yield next(batches)

    def wait(self, state: TrainState, is_stopping: Callable[[], bool]) -> TrainState:
        """Keep exchanging without training while this island must wait for peers, or until `is_stopping()`."""
        due = time.monotonic()
        while self.sites.turn.is_waiting and not is_stopping():
            if processes.any_process(self.island.is_asked or time.monotonic() >= due):
                state = self._exchange_or_rejoin(state, 0)
                due = time.monotonic() + min(IDLE_EXCHANGE_SECONDS, self.settings.patience / 4)
            time.sleep(POLL_SECONDS)
            self.sites.refresh()
        return state

    def finish(self, state: TrainState) -> TrainState:
        """Average the model with all reachable islands at the end of the run, and return the new state."""
        ending = self.island.finish(state.params, state.model_state, within=self.settings.patience)
        name = self.island.name
        if ending.missing and ending.islands == (name,) and not ending.late:
            self.mean_of = []
            say_above_bar(f"island {name} has not met {', '.join(ending.missing)} at the end, and keeps its own model")
        else:
            self.mean_of = sorted({*ending.islands, *ending.late})
            without = f", without {', '.join(ending.missing)}" if ending.missing else ""
            late = f"; {', '.join(ending.late)} had fallen behind, and only took it" if ending.late else ""
            say_above_bar(f"the run ends with the mean of {', '.join(ending.islands)}{without}{late}")
        self.shortfall = self.sites.find_shortfall(ending)
        if summary := self.sites.summary():
            say_above_bar(summary)
        gap = statistics_gap(state.model_state, ending.model_state)
        if processes.any_process(self.sites.has_other_data) and name not in ending.late:
            self._criteria = self._criteria._replace(known_problem=describe_gap(gap, self._criteria.norm_advice))
        return state._replace(params=ending.params, model_state=ending.model_state)

    def step(self, state: TrainState, batch: PyTree, steps_before: int) -> tuple[TrainState, Metrics]:
        """Run one training step, at the learning rate for the progress of all islands together."""
        began = time.perf_counter()
        rate = self.sites.rate(self.island.clock)
        state, metrics = self.island_program.step(state, batch, steps_before, rate, self.island.life)
        self._last = Step(steps_before + 1, metrics, began)
        if self.settings.pace:
            hooks.pace(self._last, self.settings.pace)
        return state, metrics

    def exchange(self, state: TrainState) -> TrainState:
        """Wait for the step to finish, mix in the parameters received from peers, and offer them the result."""
        assert self._last is not None
        # Messages that arrive during a step must be applied right after it. With asynchronous dispatch, the loop would
        # apply them several steps late, publish only some of its steps, and count examples before training on them.
        jax.block_until_ready(state.params)
        if self.sites.turn.pause:
            time.sleep(self.sites.turn.pause)
        stepped = time.perf_counter()
        self.sites.after_step(state, self._last.metrics)
        state = self._exchange_or_rejoin(state, self.sites.turn.delivered)
        self.sites.refresh()
        ended = time.perf_counter()
        self._seconds.append((ended - self._last.began, ended - stepped))
        if self.settings.step_log:
            self._log_step(self.settings.step_log, self._last.metrics)
        return state

    def _exchange_or_rejoin(self, state: TrainState, delivered: float) -> TrainState:
        """Exchange parameters with the peers, or rejoin the run if this island was away for too long."""
        try:
            return state._replace(params=self.island.exchange(state.params, state, delivered=delivered))
        except islands.LongAway as error:
            say_above_bar(f"{str(error).rpartition(': ')[0]}: it joins again")
            self.sites.interrupt()
            with island_joining.progress_bar() as progress:  # if no peer is left, it keeps its own state
                return self.island.join(state, self.island.counts, progress=progress)

    def row(self, position: Position, summary: Summary) -> Row:
        """Build one row of `metrics.jsonl` from training metrics, step times and network statistics."""
        step_seconds, exchange_seconds = np.array(self._seconds or [(0.0, 0.0)]).T
        self._seconds = []
        status = self.island.status()
        sent_bytes = self._sent_bytes()
        return {
            "step": position.step,
            "time": time.time(),
            "life": self.island.life,
            "clock": status["total"],
            "epoch": position.progress / self.steps_per_epoch,
            **summary.row(np.float32),
            "learning_rate": self.sites.rate(status["total"]),
            "participation": status["exchanged"] / max(status["due"], 1),
            "islands": 1 + len(status["members"]),
            "distance": status["distance"],
            "step_seconds": float(np.median(step_seconds)),
            "step_seconds_p99": float(np.quantile(step_seconds, 0.99)),
            "exchange_seconds": float(np.median(exchange_seconds)),
            **({"period": status["period"], "refused_changes": status["resets"]} if "period" in status else {}),
            **self.sites.share_metrics(status),
            "errors": status["errors"],
            "share": self.sites.share,
            "own_epochs": self.sites.epochs,
            **{f"sent_bytes/{purpose}": count for purpose, count in sent_bytes.items()},
            "sent_bytes/total": sum(sent_bytes.values()),
            "checkpoint_bytes": self._state_bytes,
        }

    def _sent_bytes(self) -> dict[str, int]:
        """Return the bytes that this host has sent, by purpose, including those before a resume."""
        sent = self.island.status()["sent_bytes"]
        return {
            purpose: self._sent_before.get(purpose, 0) + sent.get(purpose, 0)
            for purpose in (*PURPOSES.values(), DEFAULT_PURPOSE)
        }

    def checkpoint(self, position: Position, state: TrainState) -> tuple[PyTree, dict[str, Any]]:
        """Return the state with the outer optimizer's, and the metadata that is saved with them."""
        del position
        record = {
            "written_by": WRITER,
            "examples": int(sum(self.island.counts.values())),
            "rollbacks": 0,
            "num_workers": 1,
            "config": self.island_program.record,
            "provenance": versions() | {"devices of each process": device_counts()},
            "model": model_facts(self.task, self.island_program.program.algorithm),
            "clock": self.island.counts,
            "members": sorted(self.island.status()["addresses"].values()),
            "mean_of": self.mean_of,
            "shortfall": self.shortfall,
            "sent_bytes": self._sent_bytes(),
            "is_pooled_length": self.island_program.fixed_steps == self.island_program.config.steps,
            "local_batch_size": self.settings.local_batch_size,
            **self.sites.record(),
        }
        stored, outer_record = attach_outer_state(state, self.island.outer_state())
        return stored, record | outer_record

    def _log_step(self, path: str, metrics: Metrics) -> None:
        """Append the last step's time, clock, durations and loss to the --step_log file."""
        loss = float(np.mean(processes.fetch(metrics["loss"])))  # a collective, so all hosts must run it
        if processes.is_first():
            whole, exchange = self._seconds[-1]
            with warn_on_write_error("--step_log"), open(path, "a") as file:
                file.write(f"{time.time():.4f} {self.island.clock:.0f} {whole:.5f} {exchange:.5f} {loss:.5f}\n")
