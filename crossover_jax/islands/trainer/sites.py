"""Plans an island's next step from its peers' statistics: run length, weight, batch slice and waiting.

A site is a group of islands with the same data, and an epoch covers the data of all sites. The running islands of a
site split each of its batches in the order of their names, so a single one reads all of the site's data.

The clock counts the examples that all islands have trained on. The census is the table of statistics that islands
publish to each other, and a `Member` is one island's entry. A site is missing while all its islands are absent, and
dropped once that has lasted `wait` seconds. Goodput is the fraction of an island's examples that reach DiLoCo's global
parameters.

The training loop calls `Sites.begin` once, and then `after_step` and `refresh` for every step.
"""

import math
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from crossover_jax import islands
from crossover_jax.islands.island import MAX_LOST
from crossover_jax.islands.lifecycle.ending import Ending
from crossover_jax.islands.lifecycle.joining import CHECKPOINT
from crossover_jax.islands.protocol.heads import MAX_WEIGHT, MIN_WEIGHT
from crossover_jax.islands.trainer import objective
from crossover_jax.islands.trainer.fitted import fitted_keys
from crossover_jax.islands.trainer.normalization import Normalization
from crossover_jax.islands.trainer.objective import Member, Pace
from crossover_jax.islands.trainer.pauses import Pauses
from crossover_jax.islands.trainer.program import IslandProgram, Rows, site_label, sort_island_names, warmup_fraction
from crossover_jax.islands.trainer.shares import LASTING_GAP, ShareWatch, compute_shares, describe_shortfall
from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.reporting.window import Metrics
from crossover_jax.trainer.settings.length import warn_of_few_examples

# An island rejoins if it has missed, in one stall, both this fraction of the run and this number of global batches.
LARGEST_LAG = 0.25
MIN_MISSED_STEPS = 8
# After this multiple of `patience`, an absent site no longer sets the others' step rate, even if `wait` is longer.
PLANNED_PATIENCES = 5
# The step time is a moving average over this many seconds or this many steps, whichever is longer.
TIMED_SECONDS = 30.0
TIMED_STEPS = 20


class Turn(NamedTuple):
    """The plan for an island's next step, which is the same on all its hosts.

    All fields are floats, also the counts and booleans, because hosts broadcast the plan as one array.
    """

    total: float  # the clock at which the run ends
    epoch: float  # examples of all sites
    batch_size: float  # examples in one step of the schedule
    delivered: float  # examples that the step adds to the clock
    weight: float  # of this island in averages
    weight_limit: float
    pause: float  # seconds after the step
    first_row: float  # the index of this island's first example in each batch of its site
    site_batch: float  # the summed batch sizes of the site's running islands
    site_trained: float  # examples that the site has trained on
    is_weighted: float  # whether sites are balanced against each other
    is_waiting: float


class Sites:
    """Publishes this island's statistics, and plans its next step (`turn`) from those of all islands.

    Create it before the island joins.

    Args:
      island_program: the island's program.
      island: the connection to the peers. This class updates its census, weight and `max_lag`.
      weight: the user's factor for this island's data.
      wait: seconds to wait for a missing island.
      record: what the method `record` gave for the checkpoint that the island resumes.
      expected: names that the roster lists.
      now: the time in seconds.
      say: prints a line.
    """

    def __init__(
        self,
        island_program: IslandProgram,
        island: islands.Island,
        *,
        weight: float = 1.0,
        wait: float = 0.0,
        record: Mapping[str, Any] | None = None,
        expected: Collection[str] = (),
        now: Callable[[], float] = time.monotonic,
        say: Callable[[str], None] = processes.say,
    ):
        task = island_program.program.task
        record = record or {}
        self.share = 1.0
        self._island_program = island_program
        self._island = island
        self._wait = wait
        self._expected = expected
        self._now = now
        self._say = say
        self._normalization = Normalization(island_program.config)
        self._algorithm: islands.Diloco | None = island_program.exchange.get("algorithm")  # None with gossip
        self._share_watch = ShareWatch(
            island_program.config["weighting"], self._algorithm.every if self._algorithm else 1
        )
        self._extra_statistics: dict[str, float] = {}  # published to the peers
        # Only DiLoCo waits for paused sites. With gossip, a pause lowers the island's measured speed, and the balancing
        # of step rates makes up for it later.
        self._waits_for_pauses = self._algorithm is not None and island_program.config["weighting"] != "speed"
        self._num_steps = 0
        self._lives: set[str] = set()  # "name@incarnation" of each start of an island
        self._pauses = Pauses(island_program.config["weighting"], wait, island.patience)
        self._paused_seconds = 0.0  # of this island, up to its last step
        self._member = Member(
            site_label(island_program),
            examples=len(task.train_data),
            terms_per_example=float(np.clip(task.mean_weight or 1.0, *objective.BOUNDS["terms_per_example"])),
            weight=weight,
            batch_size=island_program.examples,
            trained=record.get("trained", 0.0),
        )
        self._gathers_until = -math.inf  # the deadline for peers to arrive before the first step
        self._is_from_checkpoint = False
        self._given_up: Collection[str] = ()  # the dropped islands whose data the run has not fully trained
        self._stepped_at: float | None = None
        self._untimed_since: dict[str, float] = {}  # by peer: since when it has been present without a step time
        self._stepped_clock = 0.0
        self._clock_per_step = 0.0  # how far the clock advanced during this island's last step
        self._timed_steps = 0.0
        self._timed_seconds = 0.0
        self._last_lines: dict[str, str] = {}  # the last line on each topic
        island.census.restore(record.get("sites", {}))
        members = self._members()
        self.turn = self._plan_turn(members, dropped=(), is_waiting=False)
        self._publish_statistics(members)

    @property
    def rows(self) -> Rows:
        """The position of this island's slice in the batch that it shares with islands of the same data."""
        return Rows(int(self.turn.first_row), int(self.turn.site_batch))

    @property
    def epochs(self) -> float:
        """The number of passes that this site has made over its data, including repetitions."""
        return self.turn.site_trained / self._member.examples

    @property
    def has_other_data(self) -> bool:
        """Whether some island of the run reads other data than this one."""
        return len(objective.by_site(self._members().values())) > 1

    def rate(self, clock: float) -> float:
        """The learning rate, which is the same function of the clock on all islands."""
        return self._island_program.rate(clock, self.turn.total, self.turn.batch_size)

    def record(self) -> dict[str, Any]:
        """Return the known islands' statistics and this one's example count, to save in a checkpoint."""
        return {"sites": self._island.census.table(), "trained": self._member.trained}

    def begin(self) -> None:
        """Start tracking progress after the island has joined, and plan its first step.

        All processes must call this, as they must `refresh` and `after_step`.
        """
        self._gathers_until = self._now() + self._wait
        self._stepped_clock = self._island.clock
        self._lives = set(self._island.known_counts)
        self._is_from_checkpoint = self._island.status()["origin"] == CHECKPOINT
        # Peers remember steps that came after the checkpoint.
        self._member = self._member._replace(
            trained=max(self._member.trained, self._count_delivered([self._island.name]))
        )
        self.refresh()

    def after_step(self, state: TrainState, metrics: Metrics) -> None:
        """Update this island's example count, step time and averaging weight after a step and its pause."""
        now = self._now()
        member = self._member._replace(trained=self._member.trained + self._island_program.examples)
        paused_seconds = self._island.census.paused_seconds
        if self._waits_for_pauses and paused_seconds > self._paused_seconds:  # this step was paused, so do not time it
            self.interrupt()
        self._paused_seconds = paused_seconds
        if self._stepped_at is not None:
            seconds = max(now - self._stepped_at - self.turn.pause, 1e-6)
            decay = 1 - min(seconds / TIMED_SECONDS, 1 / TIMED_STEPS)
            self._timed_steps = decay * self._timed_steps + 1
            self._timed_seconds = decay * self._timed_seconds + seconds
            longest = objective.BOUNDS["step_seconds"][1]
            member = member._replace(step_seconds=min(self._timed_seconds / self._timed_steps, longest))
        self._member = member
        self._stepped_at = now
        clock = self._island.clock
        self._clock_per_step = clock - self._stepped_clock
        self._stepped_clock = clock
        peers = self._island.census.entries()
        untimed = [name for name, peer in peers.items() if not peer.absence and not peer.figures.get("step_seconds")]
        self._untimed_since = {name: self._untimed_since.get(name, now) for name in untimed}
        if self.turn.is_weighted:
            self._normalization.update(state.algorithm, metrics["grad_norm"])
        self._set_weight()
        if self._algorithm is not None and self._num_steps % self._algorithm.every == 0:
            self._measure_shares()
        self._num_steps += 1

    def _measure_shares(self) -> None:
        """Update this island's goodput, and warn of sites that contribute less than planned."""
        status = self._island.status()
        self._extra_statistics |= self.share_metrics(status) | {"resets": status["resets"]}
        self._member = self._member._replace(
            goodput=self._extra_statistics.get("goodput", 1.0), resets=status["resets"]
        )
        if not status["missing_parts"]:
            position = self._island.clock, self.turn.total, status["tick"]
            for warning in self._share_watch.warnings(*position, self._members(), status["work"]):
                self._say(warning)

    def share_metrics(self, status: Mapping[str, Any]) -> dict[str, float]:
        """Return this island's goodput and actual share of training as metrics. Only DiLoCo has them."""
        members, held, name = self._members(), status.get("work", {}), self._island.name
        # Treat each island as a site of its own, to get shares by island.
        own_sites = {each: member._replace(site=each) for each, member in members.items()}
        shares = compute_shares(own_sites, held, self._island_program.config["weighting"])
        actual_share = next((share.actual for share in shares if share.site == name), None)
        metrics = {"actual_share": actual_share, "goodput": status.get("goodput")}
        return {key: round(value, 4) for key, value in metrics.items() if value is not None}

    def interrupt(self) -> None:
        """Exclude the time since the last step from the measurement of this island's speed."""
        self._stepped_at = None

    def refresh(self) -> None:
        """Plan the next step from the peers' latest statistics, including whether to wait for them."""
        members = self._members()
        dropped = self._find_missing(members, self._wait)
        is_waiting = self._is_gathering(members) or self._has_done_its_part(members, dropped)
        if self._waits_for_pauses:
            is_waiting |= self._check_pauses(members)
        self.turn = _broadcast_from_first_host(self._plan_turn(members, dropped, is_waiting))
        self._island.max_lag = max(LARGEST_LAG * self.turn.total, MIN_MISSED_STEPS * self.turn.batch_size)
        self._set_weight()
        self._publish_statistics(members)
        if self.turn.is_waiting:
            self.interrupt()
        self._announce(members, dropped)

    def _check_pauses(self, members: Mapping[str, Member]) -> bool:
        """Record which sites are away, and return whether this island must wait for a paused one."""
        balanced = self._balanced_members(members)
        is_too_long = self._pauses.is_too_long(balanced, self._island.clock, self.turn.total, self._now())
        self._extra_statistics["waiting"] = float(is_too_long)
        silent = [name for name, member in members.items() if self._pauses.is_silent(member.site, self.turn.total)]
        away = [*self._find_missing(members, 0.0), *self._restarted(), *silent]
        self._share_watch.note_absence(away, self._island.clock)
        # If one island waits for a paused site, all must. A restarted island has seen fewer pauses, and would
        # otherwise train on and take the others' share.
        do_others_wait = any(member.waiting for member in balanced if not member.absence)
        return is_too_long or (do_others_wait and any(member.paused for member in balanced))

    def summary(self) -> str:
        """Format the final report of this island's goodput and each site's epochs and share of training."""
        members, status = self._members(), self._island.status()
        sites = objective.by_site(members.values())
        lines = []
        if status.get("goodput") is not None:
            resets = f"; {status['resets']} of its changes were refused as outliers" if status["resets"] else ""
            lines.append(f"the model holds {status['goodput']:.0%} of this island's steps since its start{resets}")
        if len(sites) == 1:
            return "\n".join(lines)
        parts = []
        for site, site_members in sites.items():
            names = [name for name, member in members.items() if member.site == site]
            read = sum(member.trained for member in site_members) / site_members[0].examples
            counted = self._count_delivered(names) / site_members[0].examples
            parts.append(f"{'+'.join(names)} read {read:.2f}, counted as {counted:.2f}")
        lines.append(f"epochs of each site's data: {'; '.join(parts)}")
        return "\n".join(lines + self._share_watch.summary(self.turn.total, members, status.get("work", {})))

    def find_shortfall(self, ending: Ending) -> str | None:
        """Say what the model of this ending lacks of the training that was asked for, or return None."""
        config, members = self._island_program.config, self._members()
        if ending.lost > MAX_LOST:
            return (
                f"the model lacks {ending.lost:.0%} of the run's examples, which islands had not passed on before they "
                "stopped: make the run longer by as much, with --allow_config_change=epochs,steps."
            )
        if config["weighting"] == "speed":  # the user has let each site count by what it delivers
            return None
        sites = {members[name].site for name in (*ending.islands, *ending.late) if name in members}
        absent = ", ".join(name for name, member in members.items() if member.site not in sites)
        if self._given_up:
            return (
                f"the run has ended without the rest of the data of {', '.join(self._given_up)}, so the model favours "
                "the other sites: repeat the commands on all sites to complete it. With --wait=inf, islands wait."
            )
        if absent and ending.islands == (self._island.name,):
            return (
                f"island {self._island.name} has not met {absent} at the end, so it has only its own site's model: "
                "export an island that has the mean, or make the run longer with --allow_config_change=epochs,steps."
            )
        # With a data set that all islands name alike, those that are here have trained on all of it.
        has_own_data = config.task is not None or config.dataset.name == tasks.FILES
        if has_own_data and self._wait and len(members) < config.num_workers:
            return (
                f"only {len(members)} of the {config.num_workers} islands have joined, so the model lacks the others' "
                f"data: begin a new run with a longer --wait, or with --num_workers={len(members)}."
            )
        shares = compute_shares(members, self._island.status().get("work", {}), config["weighting"])
        short = [share for share in shares if share.actual < LASTING_GAP * share.planned]
        return describe_shortfall(short[0], "in this run", members) if short else None

    def pace(self, member: Member, present: Collection[Member]) -> Pace:
        """Compute an island's averaging weight and pause per step under the config's weighting."""
        return objective.compute_pace(member, present, self._island_program.config["weighting"])

    def _members(self) -> dict[str, Member]:
        """Return the statistics of all known islands by name, estimating step times not yet reported."""
        members = objective.parse_members(self._island.census.entries()) | {self._island.name: self._member}
        for name, since in self._untimed_since.items():
            if name in members and not members[name].step_seconds and self._member.step_seconds:
                # A peer reports its step time after two steps, so a step takes at least half the time waited so far.
                seconds = max(self._member.step_seconds, (self._now() - since) / 2)
                members[name] = members[name]._replace(step_seconds=seconds)
        return dict(sorted(members.items()))

    def _balanced_members(self, members: Mapping[str, Member]) -> list[Member]:
        """List the islands that count when step rates and averaging weights are balanced.

        With DiLoCo, these include an absent site that may soon be back.
        """
        present = [member for member in members.values() if not member.absence]
        if not self._waits_for_pauses:
            return present
        sites = {member.site for member in present}
        longest = min(self._wait, PLANNED_PATIENCES * self._island.patience)
        recent = [member for member in members.values() if member.absence <= longest]
        return present + [member._replace(paused=1.0) for member in recent if member.site not in sites]

    def _plan_turn(self, members: Mapping[str, Member], dropped: Collection[str], is_waiting: bool) -> Turn:
        """Compute the run length, averaging weight, pause and batch slice for the next step."""
        present = self._balanced_members(members)
        site_islands = [name for name, member in members.items() if member.site == self._member.site]
        readers = sort_island_names([name for name in site_islands if not members[name].absence])
        batch_sizes = [int(members[name].batch_size) for name in readers]
        is_one_site = len(site_islands) == len(members)
        pace = self.pace(self._member, present)
        self.share = objective.planned_share(self._member, present, self._island_program.config["weighting"])
        total = self._total_examples(members, dropped)
        return Turn(
            total=total,
            epoch=objective.pooled_examples(members.values()),
            batch_size=self._batch_size(members),
            delivered=pace.delivered,
            weight=pace.weight,
            weight_limit=self._weight_limit(total),
            pause=pace.pause,
            first_row=sum(batch_sizes[: readers.index(self._island.name)]),
            site_batch=sum(batch_sizes),
            site_trained=self._island.clock if is_one_site else sum(members[name].trained for name in site_islands),
            is_weighted=not is_one_site and self._island_program.config["weighting"] != "speed",
            is_waiting=is_waiting,
        )

    def _batch_size(self, members: Mapping[str, Member]) -> int:
        """Return the global batch size that the learning-rate schedule assumes."""
        return self._island_program.batch_size_for([member.batch_size for member in members.values()])

    def _total_examples(self, members: Mapping[str, Member], missing: Collection[str]) -> float:
        """Return the run's length in examples, less the untrained part of `missing` sites.

        Other sites do not take that part over, because their own data would then count more.
        """
        pooled = objective.pooled_examples(members.values())
        total = self._island_program.total_for(pooled, self._batch_size(members))
        if not missing:
            return total
        absent = objective.pooled_examples([members[name] for name in missing])
        return min(total, math.ceil(total * (1 - absent / pooled) + self._count_delivered(missing)))

    def _count_delivered(self, names: Collection[str]) -> float:
        """Sum the examples that the named islands have contributed to the run, over all their restarts."""
        return sum(count for life, count in self._island.known_counts.items() if life.rpartition("@")[0] in names)

    def _restarted(self) -> set[str]:
        """Return the islands that have restarted since the last call, which reveals short absences too."""
        known, self._lives = self._lives, set(self._island.known_counts)
        names = {life.rpartition("@")[0] for life in self._lives - known}
        return {name for name in names if any(life.startswith(f"{name}@") for life in known)}

    def _find_missing(self, members: Mapping[str, Member], seconds: float) -> list[str]:
        """List the islands whose whole site has been absent for more than `seconds`."""
        if self._island_program.config["weighting"] == "speed":
            return []
        active_sites = {member.site for member in members.values() if member.absence <= seconds}
        return [name for name, member in members.items() if member.site not in active_sites]

    def _weight_limit(self, total: float) -> float:
        """Return the cap on this island's gossip weight, which tightens near the end of the run."""
        peers = [peer.figures for peer in self._island.census.entries().values() if not peer.absence]
        weights_per_share = [stats["weight_per_share"] for stats in peers if stats.get("weight_per_share")]
        if not weights_per_share or self._clock_per_step <= 0 or self._algorithm is not None:
            return math.inf
        steps_left = (total - self._island.clock) / self._clock_per_step
        return objective.weight_limit(self.share, min(weights_per_share), steps_left)

    def _set_weight(self) -> None:
        """Set this island's averaging weight, corrected for how its optimizer scales gradients."""
        weight = min(self.turn.weight * self._normalization.factor, self.turn.weight_limit)
        gradient_scale = self._normalization.factor if self._normalization.is_measured else None
        self._island.weigh(min(max(weight, MIN_WEIGHT), MAX_WEIGHT), gradient_scale)

    def _publish_statistics(self, members: Mapping[str, Member]) -> None:
        """Publish this island's data size, speed and progress to its peers."""
        statistics = {key: getattr(self._member, key) for key in objective.BOUNDS}
        statistics |= {"share": round(self.share, 6), "epochs": round(self.epochs, 4), "islands": len(members)}
        if self._member.step_seconds:  # until then, its weight is a guess
            statistics["weight_per_share"] = min(self.turn.weight * self._normalization.factor / self.share, MAX_WEIGHT)
        self._island.census.set_metrics(statistics | self._extra_statistics)

    # Waiting

    def _is_gathering(self, members: Mapping[str, Member]) -> bool:
        """Whether the first step must wait for other islands."""
        if self._gathers_until == -math.inf:  # the initial wait is over, or has not begun
            return False
        awaited = self._describe_awaited(members)
        if awaited and self._now() < self._gathers_until:
            self._say_once("wait", f"waiting up to {self._wait:g} s (--wait) for {awaited}")
            return True
        if awaited and self._wait:
            self._say(f"WARNING: going on without {awaited} after {self._wait:g} s; others may join until the run ends")
        self._gathers_until = -math.inf
        return False

    def _describe_awaited(self, members: Mapping[str, Member]) -> str:
        """Describe which islands the first step still waits for, or return an empty string."""
        if self._island.clock:  # the run has already begun
            peers = self._island.census.entries().values()
            if any(peer.figures.get("islands", 0) > len(members) for peer in peers if not peer.absence):
                return "news of all islands"  # the run's length depends on them
            return ", ".join(self._find_missing(members, 0.0)) if self._is_from_checkpoint else ""
        present = [name for name, member in members.items() if not member.absence]
        count = self._island_program.config.num_workers
        if len(present) >= count:
            return ""
        names = ", ".join(sorted({*self._expected, *members}.difference(present)))
        details = [f"here: {', '.join(present)}", *([f"not here: {names}"] if names else [])]
        return f"{count - len(present)} of the {count} islands of config.num_workers ({'; '.join(details)})"

    def _has_done_its_part(self, members: Mapping[str, Member], dropped: Collection[str]) -> bool:
        """Return whether all that is left of the run belongs to sites that may still come back, and if so, say it."""
        missing = self._find_missing(members, 0.0)
        end_without_them, end = self._total_examples(members, missing), self._total_examples(members, dropped)
        if not end_without_them <= self._island.clock < end:
            return False
        names = ", ".join(missing)
        self._say_once("wait", f"waiting up to {self._wait:g} s (--wait) for {names}, whose data the run still needs")
        return True

    def _announce(self, members: Mapping[str, Member], dropped: Collection[str]) -> None:
        """Print the sites' data sizes, the schedule and any dropped sites, whenever they change."""
        if self.turn.is_waiting:
            return
        self._last_lines.pop("wait", None)
        if len(objective.by_site(members.values())) > 1:
            sizes = ", ".join(f"{name} {member.examples:,.0f}" for name, member in members.items())
            weighting = self._island_program.config["weighting"]
            self._say_once("sites", f"examples: {sizes}; an epoch has {self.turn.epoch:,.0f}; weighting={weighting}")
        if fitted_keys(self._island_program.config) and not dropped:
            num_steps = round(self.turn.total / self.turn.batch_size)
            config = self._island_program.config
            if "epochs" in fitted_keys(config) and "recipe" not in self._last_lines:
                sizes = config.epochs, self.turn.epoch, self.turn.batch_size
                warn_of_few_examples(*sizes, unit="examples", num_parts=config.num_workers, part="island")
            self._say_once(
                "recipe",
                f"recipe of all sites: epochs={self.turn.total / self.turn.epoch:.3g}, "
                f"schedule.warmup={warmup_fraction(config, num_steps):g}: {self.turn.epoch:,.0f} examples make "
                f"{num_steps:,} steps of {self.turn.batch_size:,.0f}",
            )
        self._given_up = dropped if dropped and self.turn.total < self._total_examples(members, ()) else ()
        if self._given_up:
            self._say_once(
                "dropped",
                f"WARNING: going on without the rest of the data of {', '.join(dropped)}, so the model will favour the "
                "other sites. The same commands on all sites complete the run, also after this one has ended.",
            )
        else:
            self._last_lines.pop("dropped", None)

    def _say_once(self, topic: str, line: str) -> None:
        """Print a line unless it repeats the last one on the same topic."""
        if self._last_lines.get(topic) != line:
            self._last_lines[topic] = line
            self._say(line)


def _broadcast_from_first_host(turn: Turn) -> Turn:
    """Broadcast the first host's plan for the next step to all hosts of the island.

    Hosts hear of their peers at different steps, and must act alike.
    """
    if jax.process_count() == 1:
        return turn
    words = np.array([turn], np.float64).view(np.uint32)  # JAX would cast float64 to float32
    return Turn(*np.asarray(processes.fetch(words))[0].view(np.float64).tolist())
