"""Wraps `Island` for a third-party trainer: it handles joining, resuming, learning-rate schedules and finishing.

The trainer calls `start` once, `after_step` after each update, `save` with each checkpoint, and then `finish`. Members
learn of each other through the census, a table of metrics ("figures") that all islands share.
"""

import collections
import contextlib
import logging
import math
import os
import time
import zlib
from collections.abc import Callable, Collection
from typing import Any, Self

import jax
import numpy as np
from jax.experimental import multihost_utils

from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, drop_static_leaves, travels
from crossover_jax.exchange.cuts import Cut, by_size
from crossover_jax.islands.hook import schedules as counters
from crossover_jax.islands.hook.checksums import checksum
from crossover_jax.islands.hook.environment import parse_environment
from crossover_jax.islands.hook.lead import Lead
from crossover_jax.islands.hook.records import Records
from crossover_jax.islands.hook.shortfalls import shortfalls
from crossover_jax.islands.island import Island, LongAway
from crossover_jax.islands.lifecycle.ending import Ending
from crossover_jax.islands.network.roster import Roster, check_name, directory
from crossover_jax.islands.network.transport import Tls
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.protocol.clock import by_island

log = logging.getLogger("crossover_jax.islands")
SEGMENTS = 8  # the number of segments in gossip; a large model gets more
POLL_SECONDS = 0.1  # seconds between two exchanges of an island that waits
# Two limits, as fractions of the run's steps. Each is at least `FEWEST_STEPS`, because step counts arrive late.
LARGEST_LEAD = 0.01  # how far an island may run ahead of one with other data
LARGEST_LAG = 0.25  # how far the run may advance during a stall before the island must join again
FEWEST_STEPS = 10
State = tuple[PyTree, PyTree]  # parameters and optimizer state


class Member:
    """One of `num_islands` islands, inside a trainer that calls a hook after each step.

    A step of the run is `num_islands` optimizer updates, whichever islands make them. Schedules and the end follow
    that `run_step`; the trainer's own counter only names its checkpoints. Between two calls the trainer may evaluate
    or save for as long as it likes. All hosts of an island make the same calls.

    Args:
      roster: lists the possible islands.
      name: of this island.
      index: of its shard of the data, from 0. Data that are not sharded must be shuffled by `seed`.
      num_islands: of the run.
      tls: this island's certificate. None must be given explicitly, and means plain text.
      algorithm: a `Diloco`. None: gossip.
      is_iid: all islands draw from one distribution, so they stand in for each other. Otherwise none runs ahead of
        another by more than 1 % of the run, or 10 steps.
      bind: as for `Island`.
      advertise: as for `Island`.
      found: as for `Island.join`.
      wait: seconds to wait for an island that has not come to a new run, or does not step.
      patience: as for `Island`.

    Raises:
      ValueError: for a bad name or number.

    >>> import tempfile, jax.numpy as jnp, optax
    >>> from crossover_jax.islands import directory
    >>> folder = tempfile.TemporaryDirectory()
    >>> member = Member(directory(f"{folder.name}/roster"), "a", index=0, num_islands=1, tls=None)  # or `from_env()`
    >>> tx, params = optax.sgd(optax.linear_schedule(1.0, 0.0, 4)), jnp.zeros(2)
    >>> params, opt_state = member.start(params, tx.init(params), num_steps=4, checkpoints=f"{folder.name}/a")
    >>> while not member.is_done:
    ...     updates, opt_state = tx.update(jnp.ones(2), opt_state)
    ...     params, opt_state = member.after_step(params + updates, opt_state)
    >>> member.finish(params, opt_state).params.tolist()
    [-2.5, -2.5]
    >>> member.save(5)  # with each of the trainer's checkpoints
    >>> folder.cleanup()
    """

    def __init__(
        self,
        roster: Roster,
        name: str,
        *,
        index: int,
        num_islands: int,
        tls: Tls | None,
        algorithm: Diloco | None = None,
        is_iid: bool = True,
        bind: str | None = "127.0.0.1:0",
        advertise: str | None = None,
        found: bool | None = None,
        wait: float = 300.0,
        patience: float = 60.0,
    ):
        check_name(name)
        at_least(1, num_islands=num_islands)
        if index not in range(num_islands):
            raise ValueError(f"`index` must be from 0 to {num_islands - 1}, got {index}: give each island its own.")
        if not (wait >= 0 and patience > 0):
            raise ValueError(f"`wait` must not be negative and `patience` be positive, got {wait} and {patience}.")
        self.name, self.index, self.num_islands = name, index, num_islands
        self.seed = zlib.crc32(name.encode()) >> 1  # the same after a restart: trainers skip the data they have seen
        self.run_step = 0
        self.has_finished = False  # the trainer holds the mean, also after a restart
        self.shortfalls: dict[str, str] = {}  # after `finish`: the islands that contributed too few steps, and why
        self._roster, self._found, self._wait, self._is_iid = roster, found, wait, is_iid
        self._options: dict[str, Any] = {"tls": tls, "bind": bind, "advertise": advertise, "patience": patience}
        self._algorithm = algorithm
        self._island: Island | None = None
        self._records: Records | None = None
        self._record: dict[str, Any] = {}  # the JSON record of the restored checkpoint, or of the final mean
        self._num_steps = 1
        self._own_steps = 0  # since `start`
        self._schedules: Collection[str] = ()
        self._lead: Lead | None = None
        self._figures: dict[str, float] = {}  # the metrics that this island reports to its peers
        self._first_checksum: int | None = None  # of the state, until the first step
        self._twins: set[str] = set()  # peers that were already warned of for training on the same batches
        self._working = contextlib.ExitStack()

    @classmethod
    def from_env(cls, algorithm: Diloco | None = None) -> Self:
        """Make a member from the variables `CJ_ISLAND_*`, with an optional other `algorithm`. Raises `ValueError`."""
        arguments = parse_environment(os.environ)
        if algorithm is not None:
            arguments["algorithm"] = algorithm
        return cls(**arguments)

    @property
    def island(self) -> Island:
        """The island, for its `status` or `weight`."""
        if self._island is None:
            raise RuntimeError(f"island {self.name!r} is in no run: call `start`, and stop once `is_done`.")
        return self._island

    @property
    def is_done(self) -> bool:
        """Whether the run has had all its steps: then `finish`."""
        return self.run_step >= self._num_steps

    def start(
        self,
        params: PyTree,
        opt_state: PyTree,
        *,
        num_steps: int,
        checkpoints: Any,
        step: int = 0,
        frozen: PyTree = None,
        donate: bool = False,
        schedules: Collection[str] | None = None,
    ) -> State:
        """Join the run, and return the parameters and optimizer state to train from: a peer's, or the given ones.

        In a new run, this waits for the other islands.

        Args:
          params: those that are trained.
          opt_state: and whatever else a newcomer should get, such as BatchNorm's statistics. No random keys.
          num_steps: of the run, which are those of its schedule.
          checkpoints: the trainer's folder, as a string or any object like `pathlib.Path`; None without one.
          step: of the checkpoint that the trainer has restored, as it was given to `save`; 0 without one.
          frozen: weights that must be equal on all islands, and are never sent.
          donate: as for `Island`.
          schedules: the integers of `opt_state` that schedules read, by their paths, such as `["2/count"]`. They are
            kept at `run_step`. None: those that optax's types show to be schedules. A lone member changes none.

        Raises:
          ValueError: if islands share `checkpoints`, or these are of another `num_islands`. And what
            `Island.join` raises.
        """
        at_least(1, num_steps=num_steps)
        self._num_steps = num_steps
        self._records = records = None if checkpoints is None else Records(checkpoints, self.name)
        self._record = record = records.read(step) if records and step else {}
        self._check_num_islands(record)
        self.shortfalls = record.get("shortfalls", {})
        self.run_step = int(sum(record.get("counts", {}).values()) // self.num_islands)
        # Only a record that was saved after `finish` has "mean_of".
        self.has_finished = bool(record.get("mean_of")) and self.is_done
        if self.has_finished:
            return params, opt_state
        self._schedules = self._find_schedule_counters(opt_state, schedules)
        if step and not record:
            log.warning("%s: checkpoint %d has no record of islands, so it counts as initial weights", self.name, step)
        terms = {"num_islands": self.num_islands, "num_steps": num_steps, "frozen weights": checksum(frozen)}
        self._island = island = Island(
            self._roster,
            self.name,
            like=params,
            algorithm=self._algorithm,
            cut=None if self._algorithm else _choose_cut(params),
            donate=donate,
            max_lag=max(LARGEST_LAG * num_steps, FEWEST_STEPS) * self.num_islands,
            label="iid" if self._is_iid else "",
            terms={name: str(value) for name, value in terms.items()},
            **self._options,
        )
        self._report_to_peers(index=self.index)
        # For `join`, None marks a fresh state. A restarted founder passes {}: its state is the checkpoint of step 0.
        clock = record.get("counts", {} if _broadcast_decision(self._has_founded()) else None)
        outer_state = records.outer_state(record, params) if records and self._algorithm else None
        try:
            state = island.join((params, opt_state), clock, found=self._found, outer_state=outer_state)
        except BaseException:
            self.leave()
            raise
        del outer_state  # free it early: it is twice the size of the model
        self._working.enter_context(island.working())  # no hook tells when a trainer compiles, evaluates or saves
        log.info("%s begins from %s", self.name, island.status()["origin"])
        state = self._wait_for_all_islands(state)
        self._first_checksum = checksum(_float_leaves(state))
        if not self._is_iid:
            self._lead = Lead(self.name, max(LARGEST_LEAD * num_steps, FEWEST_STEPS), self._wait)
        return self._sync_with_run(state)

    def after_step(self, params: PyTree, opt_state: PyTree, steps: int = 1) -> State:
        """Exchange with the peers; return the new parameters, and the optimizer state with schedules at `run_step`.

        `steps` are the optimizer's updates since the last call: none after a micro-batch, several after a compiled
        loop. An island that was suspended joins again.
        """
        state = params, opt_state
        if not steps:
            return state
        counters.check_is_updated(opt_state)
        jax.block_until_ready(state)
        self._warn_of_same_data(state)
        self._own_steps += steps
        for _ in range(steps):  # DiLoCo's period counts calls
            state = self._exchange_or_rejoin(state, 1)
        return self._sync_with_run(state)

    def save(self, step: int) -> None:
        """Add what this island needs to resume to the trainer's checkpoint `step`. Call it when the trainer saves."""
        if self._records is None:
            raise ValueError("`start` must get the trainer's folder as `checkpoints` before a `save`, got None.")
        if self.has_finished:
            self._records.write(step, self._record, None)
        else:
            self._records.write(step, self._make_checkpoint_record(), self.island.outer_state())

    def finish(self, params: PyTree, opt_state: PyTree, model_state: PyTree = None) -> Ending:
        """End the run with the mean of all islands, as `Island.finish` does, and leave it.

        Save the mean under a new step number, because trainers skip a step that already has a checkpoint. An island
        that finishes early, as when it runs out of data, waits for those that still train.
        """
        if self.has_finished:
            return Ending(params, model_state, tuple(self._record["mean_of"]), ())
        self._report_to_peers(
            has_ended=1,
            lost_steps=self._lost_steps()[self.name],
            ended_at=self.run_step,
            resets=self.island.status().get("resets", 0),
            uncounted_steps=max(self._own_steps - self.island.counts.get(self.island.life, 0), 0),
        )
        lead = Lead(self.name, -math.inf, self._wait)  # with this limit, it waits for every peer that still steps
        params, _ = self._wait_while(
            (params, opt_state),
            lambda: lead.awaited(self.island.known_counts, self._training_peers(), time.monotonic()),
        )
        lost = self._lost_steps()
        ending = self.island.finish(params, model_state, within=self.island.patience)
        if ending.missing:
            log.warning("%s ends with a mean that lacks the last steps of %s", self.name, ", ".join(ending.missing))
        figures = {name: peer.figures for name, peer in self.island.census.entries().items()}
        figures[self.name] = self._figures
        if self.name in ending.islands:  # a contributor reports its own losses, and this state shows those of the rest
            for name in (*ending.missing, *ending.late):
                figures[name] = {**figures.get(name, {}), "lost_steps": lost[name]}
        self.shortfalls = shortfalls(self.island.known_counts, figures, self.run_step, is_iid=self._is_iid)
        for name, sentence in self.shortfalls.items():
            log.warning("%s ends with a model that has too little of island %s: %s", self.name, name, sentence)
        self._record = self._make_checkpoint_record() | {"mean_of": ending.islands, "shortfalls": self.shortfalls}
        self.has_finished = True
        self.leave()
        return ending

    def leave(self) -> None:
        """Leave the run without its mean. The others go on."""
        self._working.close()
        if self._island is not None:
            self._island.leave()
        self._island = None

    def _exchange_or_rejoin(self, state: State, steps: int) -> State:
        """Exchange parameters with the peers once, or join again if the state is stale. Return the new state."""
        island = self.island
        try:
            state = island.exchange(state[0], state, delivered=steps), state[1]
        except LongAway:
            log.warning("%s has fallen behind the run, and joins it again", self.name)
            state = island.join(state, island.counts)
        self.run_step = int(island.clock // self.num_islands)
        return state

    def _sync_with_run(self, state: State) -> State:
        """Wait for peers that are too far behind, and set the optimizer's schedules to the run's step."""
        island, lead = self.island, self._lead
        self.run_step = int(island.clock // self.num_islands)
        if lead is not None:
            state = self._wait_while(
                state, lambda: lead.awaited(island.known_counts, self._unfinished_peers(), time.monotonic())
            )
        return state[0], counters.at_step(state[1], self.run_step, self._schedules)

    def _lost_steps(self) -> collections.defaultdict[str, float]:
        """Return the steps, by island, that the run has counted and this island's state does not hold."""
        held = self.island.counts
        return by_island({life: max(count - held.get(life, 0), 0) for life, count in self.island.known_counts.items()})

    def _make_checkpoint_record(self) -> dict[str, Any]:
        island = self.island
        return {
            "life": island.life,
            "origin": island.status()["origin"],
            "counts": island.counts,
            "num_islands": self.num_islands,
        }

    # The start

    def _find_schedule_counters(self, opt_state: PyTree, names: Collection[str] | None) -> Collection[str]:
        """Return the paths of the counters in `opt_state` that are kept at the run's step."""
        counters.check_counters(opt_state, names or ())
        if self.num_islands == 1:
            return ()
        if names is None:
            names = counters.known_counters(opt_state)
            if not names and (unknown := counters.unknown_counters(opt_state)):
                sentence = "%s cannot tell whether a schedule reads %s: pass `start` those as `schedules`, or else ()"
                log.warning(sentence, self.name, ", ".join(unknown))
        log.info("%s keeps these leaves of `opt_state` at the run's step: %s", self.name, ", ".join(names) or "none")
        return names

    def _check_num_islands(self, record: dict[str, Any]) -> None:
        """Raise `ValueError` for a checkpoint of another number of islands, which sets `run_step` and the shards."""
        if record.get("num_islands", self.num_islands) != self.num_islands:
            raise ValueError(
                f"`num_islands` must be {record['num_islands']}, as in checkpoint {record['step']}, got "
                f"{self.num_islands}: resume with that number, even if fewer islands come, or begin a new run."
            )

    def _has_founded(self) -> bool:
        """Return whether this island founded the run in an earlier start.

        If so, its initial weights serve as the checkpoint of step 0, from which the run restarts unless a peer has a
        more advanced state.
        """
        roster = self._roster
        if not isinstance(roster, directory) or not (roster.path / "begun").exists():
            return False
        return roster.is_founder(self.name) if self._found is None else self._found

    # Peers

    def _report_to_peers(self, **figures: float) -> None:
        """Add these metrics to those that this island publishes in the census."""
        self._figures |= figures
        self.island.census.set_metrics(self._figures)

    def _training_peers(self) -> list[str]:
        """Return the peers that are there, and have not ended."""
        peers = self.island.census.entries()
        return [name for name, peer in peers.items() if not peer.absence and "has_ended" not in peer.figures]

    def _unfinished_peers(self) -> set[str]:
        """Return the peers that have not ended, also those that are away."""
        peers = self.island.census.entries()
        known = {*peers, *by_island(self.island.known_counts)}
        return known - {self.name, *(name for name, peer in peers.items() if "has_ended" in peer.figures)}

    def _wait_for_all_islands(self, state: State) -> State:
        """Wait for all islands before a new run's first step, or newcomers would wait while the founder compiles."""
        deadline = time.monotonic() + self._wait

        def num_missing() -> int:
            return 0 if self.island.clock else max(self.num_islands - 1 - len(self._training_peers()), 0)

        if num_missing():
            log.info("%s waits up to %g s for the other islands", self.name, self._wait)
        state = self._wait_while(state, lambda: num_missing() and time.monotonic() < deadline)
        if self._wait and (missing := num_missing()):
            log.warning("%s begins without %d of %d islands; they may join later", self.name, missing, self.num_islands)
        return state

    def _wait_while(self, state: State, must_wait: Callable[[], Any]) -> State:
        """Keep exchanging and serving newcomers, without training, while the first host's `must_wait()` holds."""
        while not self.is_done and _broadcast_decision(bool(must_wait())):
            state = self._exchange_or_rejoin(state, 0)
            time.sleep(POLL_SECONDS)
        return state

    def _warn_of_same_data(self, state: State) -> None:
        """Warn if a peer's first step gave the same bits as ours, which means that both had the same batch."""
        if self._first_checksum is not None:
            if (after := checksum(_float_leaves(state))) != self._first_checksum:
                self._report_to_peers(first_step=after)
            self._first_checksum = None
        for name, peer in self.island.census.entries().items():
            if name not in self._twins and peer.figures.get("first_step", -1) == self._figures.get("first_step"):
                self._twins.add(name)
                log.warning(
                    "%s and %s train on the same batches: shuffle by `member.seed`, or take the shard `member.index`",
                    self.name,
                    name,
                )


def _choose_cut(params: PyTree) -> Cut:
    """Choose how gossip splits the parameters: into `SEGMENTS` equal segments, or fewer for a tiny model."""
    rows = jax.device_count() if jax.process_count() > 1 else 1  # with several hosts, a segment has one row per device
    return by_size(min(SEGMENTS, max(sum(map(np.size, _float_leaves(params))) // rows, 1)))


def _float_leaves(tree: PyTree) -> list[Any]:
    """Return the floating-point leaves. Counters would advance also in a step that changes nothing."""
    return list(filter(travels, jax.tree.leaves(drop_static_leaves(tree))))


def _broadcast_decision(decision: bool) -> bool:
    """Return the first host's decision on all hosts, which hear of their peers at different times."""
    return decision if jax.process_count() == 1 else bool(multihost_utils.broadcast_one_to_all(np.bool_(decision)))
