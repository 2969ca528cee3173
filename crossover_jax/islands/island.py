"""An island: one JAX runtime that trains by itself and exchanges segments with others in the background.

The training loop calls `join` once, `exchange` after every step, and then `finish` and `leave`. All communication runs
in a second thread, the network thread, on an asyncio event loop. A segment is a slice of the parameters that is
exchanged as a unit. The package `protocol` defines the other terms: head, life, clock, founder, donor and branch.
"""

import asyncio
import concurrent.futures
import contextlib
import functools
import json
import logging
import math
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, travels
from crossover_jax.exchange.cuts import Cut
from crossover_jax.islands import arguments
from crossover_jax.islands.exchange import Exchange
from crossover_jax.islands.gossip.exchange import Gossip
from crossover_jax.islands.gossip.node import GossipNode
from crossover_jax.islands.gossip.payload import Payload
from crossover_jax.islands.lifecycle import ending
from crossover_jax.islands.lifecycle.comparing import Comparisons
from crossover_jax.islands.lifecycle.ending import Ending, FinalMean
from crossover_jax.islands.lifecycle.joining import Mismatch, NoState, acquire_initial_state
from crossover_jax.islands.lifecycle.spreading import References
from crossover_jax.islands.lifecycle.watchdog import Watchdog
from crossover_jax.islands.membership.census import Census
from crossover_jax.islands.membership.discovery import Discovery
from crossover_jax.islands.membership.members import Members
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.roster import Roster, Superseded, check_name, through
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.network.transport import Tcp, Tls, Transport
from crossover_jax.islands.outer.exchange import OuterSteps
from crossover_jax.islands.outer.saved import OuterState
from crossover_jax.islands.outer.segments import SegmentedParameters
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.protocol.clock import by_island
from crossover_jax.islands.protocol.heads import PARAMS, STATE
from crossover_jax.islands.transfer import boxes
from crossover_jax.islands.transfer.hosts import StepDecision
from crossover_jax.islands.transfer.mirror import MirroredReceiver
from crossover_jax.islands.transfer.state import Pieces, Receiver, broadcast_leaves

log = logging.getLogger("crossover_jax.islands")
BUFFER = 1 << 26  # the default `buffer` in bytes, unless a sixteenth of the parameters' size is more
MAX_LOST = 0.1  # the fraction of a run's samples that its final model may lack without a warning
_NOT_JOINED_MESSAGE = "`join` must be called before `exchange`: an island begins with the run's state."


class LongAway(RuntimeError):
    """This island's state is stale, after a stop, a stall or a start from an old checkpoint: it must join again."""


class Island:
    """A worker that trains by itself, and averages its parameters with peers that may come and go.

    By default islands gossip. An exchange moves two islands towards each other: x_i ← x_i + w_j / (w_i + w_j) (Q(x_j) −
    Q(x_i)), and likewise for j. Here w is an island's weight, and Q(x) is a segment that was encoded after its last
    such update. This conserves Σ w x, whatever the islands' speeds. With `algorithm=Diloco()` they take outer steps on
    the weighted mean of their pseudo-gradients instead. Either way, an island's influence is its weight times its steps
    per second, and no island waits for another.

    If an island has several hosts, the processes of one `jax.distributed`, each makes its own `Island`, with the same
    name and an address of its own, and calls the same methods at the same steps. The first host makes the decisions for
    the whole island. In gossip each host exchanges its own rows of every segment, so all islands must have the same
    numbers of hosts and devices.

    Pass `rounds=3` if the links allow it: gossip takes effect one step late, so with one round islands disagree more
    than workers on a mesh. Keep `rounds=1` for quantized messages on a single CPU core, where encoding each further
    message waits for the training step.

    Args:
      roster: lists the possible islands.
      name: of this island.
      like: has the structure of the parameters. If these very arrays are in the state that `join` gets, `Diloco`
        begins with the first step; otherwise a period later.
      tls: this island's certificate. None must be given explicitly, and means plain text.
      algorithm: a `Diloco`. None: gossip, which alone reads `cut`, `wire`, `every`, `rounds` and `reference`.
      cut: as on a mesh, and the same on all islands. Gossip needs one.
      wire: as on a mesh, and the same on all islands.
      every: the parameters are offered to peers once in this number of calls of `exchange`.
      rounds: exchanges of each offered segment. More rounds keep islands closer, but multiply the traffic.
      bind: where this island listens, "10.0.3.7:7000". With None it only dials out.
      advertise: the address that peers dial, if it differs from `bind`. The port defaults to the bound one.
      timeout: seconds without traffic after which a link counts as failed.
      patience: seconds for which an island's process may be suspended before it counts as gone.
      max_lag: how far `clock` may advance while this island's loop stalls. Beyond that the island counts as gone,
        because its stale parameters would pull the others back.
      seed: for the choice of peers.
      transport: replaces TCP.
      reference: the initial weights of all islands. Deltas from them are sent, so quantization rounds only the
        deltas. The tree is copied, may have a narrower dtype, and may lack leaves.
      reference_is_seeded: its last bits may differ between islands, as those of random numbers do between devices.
      base: identifies anything else that must be equal on all islands and is never sent, such as a frozen model.
      donate: `exchange` changes `params` in place, and `join` may delete a fresh state: use only what they return.
      buffer: bytes of a large model on offer at a time. Twice as many are copied for a newcomer in one step.
      label: a short text that peers see in `labels`. With `Diloco`, islands of one label stand in for each other, so
        let it name their data.
      settings: JSON that a newcomer gets from `settings_of`.
      weight: of this island in exchanges and means. Only ratios matter. It may be set again at any step.
      terms: texts by name that must be equal on all islands, such as {"classes": "cat, dog"}. With any, `join` raises
        `Mismatch` as soon as it finds a run of other terms, another model or another version.

    Raises:
      ValueError: for a bad name, address, weight or tree.
    """

    def __init__(
        self,
        roster: Roster,
        name: str,
        *,
        like: PyTree,
        tls: Tls | None,
        algorithm: Diloco | None = None,
        cut: Cut | None = None,
        wire: str | None = None,
        every: int = 1,
        rounds: int = 1,
        bind: str | None = "127.0.0.1:0",
        advertise: str | None = None,
        timeout: float = 10.0,
        patience: float = 60.0,
        max_lag: float = math.inf,
        seed: int = 0,
        transport: Transport | None = None,
        reference: PyTree = None,
        reference_is_seeded: bool = False,
        base: str = "",
        donate: bool = False,
        buffer: int | None = None,
        label: str = "",
        settings: Any = None,
        weight: float = 1.0,
        terms: Mapping[str, str] | None = None,
    ):
        check_name(name)
        arguments.check_algorithm(algorithm, cut=cut, wire=wire, every=every, rounds=rounds, reference=reference)
        if not isinstance(roster, Roster):
            raise ValueError(f"`roster` must be one, as `islands.directory(path)`, got {roster!r}.")
        at_least(1, every=every, rounds=rounds)
        if not max_lag > 0:
            raise ValueError(f"`max_lag` must be positive, in the unit of `delivered`, got {max_lag}.")
        arguments.check_label_and_settings(label, settings)
        terms = arguments.validate_terms({**(terms or {}), **(algorithm.terms if algorithm else {})})
        if terms:
            base = json.dumps([base, terms])
        self.name, self.every, self.patience = name, every, patience
        self._roster, self._advertise = roster, advertise
        self._donate = donate
        self.max_lag = max_lag
        self._watchdog = Watchdog()
        if algorithm is None:
            assert cut is not None
            payload = Payload(like, cut, wire, reference, base, reference_is_seeded)
        else:
            payload = SegmentedParameters(like, algorithm, base)
        self._payload = payload
        self._hosts = payload.hosts
        self._like = payload.float_leaves(like)  # until the first `join`
        self._places: list[int | None] = []  # the index of each parameter among the state's leaves
        arguments.check_addresses(roster, bind, advertise, self._hosts.count)
        if buffer is None:
            buffer = max(BUFFER, sum(leaf.size * leaf.dtype.itemsize for leaf in payload.shapes) // 16)
        at_least(1, buffer=buffer)
        self._buffer = buffer
        transport = transport or Tcp(bind or "127.0.0.1:0", tls=tls, timeout=timeout)
        incarnation = self._first_incarnation() if self._hosts.is_first else 0  # other hosts get it in `join`
        node_options: dict[str, Any] = {
            "patience": patience,
            "largest_batch": 2 * buffer,
            "label": label,
            "terms": terms,
            "listens": bind is not None,
            "host": self._hosts.index,
            "blocking": self._blocking,
        }
        if isinstance(payload, Payload):
            node = GossipNode(name, incarnation, payload.layout, transport, seed=seed, rounds=rounds, **node_options)
            self._exchange: Exchange = Gossip(
                node, payload, self._spawn_threadsafe, buffer=buffer, seed=seed, pause=self._pause, donate=donate
            )
        else:
            node = Node(name, incarnation, payload.layout, transport, **node_options)
            self._exchange = OuterSteps(
                node,
                payload,
                self._spawn_threadsafe,
                lambda: self._loop.time(),
                pause=self._pause,
                timeout=timeout,
                donate=donate,
            )
        self._node: Node = node
        node.life.begin_joining()
        self.weight = weight
        self._members = Members(node, self._spawn, settings)
        self._look_around = Discovery(node, roster, self._members, self._hosts).look_around
        self._comparisons = Comparisons(node, self._pause / 4)
        self._labels: dict[str, str] = {}
        self._total, self._address = 0.0, ""
        self._has_joined = self._has_left = self._has_only_taken_mean = False
        self._is_open = self._must_join = False
        self._failure: BaseException | None = None
        self._called_at: float | None = None
        self._tasks: dict[asyncio.Task, None] = {}
        self._loop = self._start_network_thread()
        self.census = Census(node, self._loop.time, self._pause)

    def _first_incarnation(self) -> int:
        """Return a number that grows with each start of a process: the wall clock in microseconds."""
        return time.time_ns() // 1000

    def _start_network_thread(self) -> asyncio.AbstractEventLoop:
        loop = asyncio.new_event_loop()

        def run() -> None:
            loop.run_forever()
            loop.close()

        threading.Thread(target=run, name=f"island {self.name}", daemon=True).start()
        return loop

    @property
    def clock(self) -> float:
        """The samples that all islands have trained on, as far as this one knows. It is the same on all its hosts.

        With `Diloco`, work that is known to be lost does not count.
        """
        return self._node.clock.total if self._hosts.count == 1 else self._total

    @property
    def counts(self) -> dict[str, float]:
        """The samples that this island's state holds, by each start of each island. Save them with it, for `join`.

        A peer's samples count once `exchange` has applied its updates, and all count after the final average.
        """
        return dict(self._node.held.counts)

    @property
    def known_counts(self) -> dict[str, float]:
        """The samples that make up `clock`, by each start of each island. They also grow while this island pauses."""
        return dict(self._node.clock.counts)

    @property
    def life(self) -> str:
        """The identifier "name@incarnation" of this start of the island. Use it to seed data and dropout."""
        return f"{self.name}@{self._node.life.incarnation}"

    @property
    def weight(self) -> float:
        """This island's averaging coefficient, relative to those of its peers."""
        return self._node.training.weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self.weigh(weight, self._node.training.gradient_scale)

    def weigh(self, weight: float, gradient_scale: float | None) -> None:
        """Set the averaging coefficient, and the factor in it that depends on the gradients' size, as under Adam.

        With `Diloco`, an island whose `gradient_scale` jumps 16-fold gains no weight from the jump, and may be rejected
        as an outlier.
        """
        self._node.training.weigh(arguments.validate_weight(weight), gradient_scale)

    @property
    def is_asked(self) -> bool:
        """Whether somebody waits for this island's state or parameters, which only `exchange` hands over."""
        return any(self._node.donor.orders.values())

    @property
    def labels(self) -> dict[str, str]:
        """The `label` of each live island, this one included, by name. It may be a few seconds out of date."""
        return self._labels | {self.name: self._node.label}

    # What the training loop calls

    def compile(self) -> None:
        """Compile the exchange's programs before `join`. With several hosts, some still compile on first use."""
        self._wait_for(self._compile(()))

    def outer_state(self) -> OuterState | None:
        """Return DiLoCo's global parameters φ and outer momentum. Save them with parameters and `counts`, for `join`.

        Call it between `exchange` and the next step. It is None for gossip, until a newcomer has fetched φ, and after a
        final average that this island has only received.
        """
        return None if self._has_only_taken_mean else self._exchange.outer_state()

    def join(
        self,
        state: PyTree,
        clock: Mapping[str, float] | None = None,
        *,
        found: bool | None = None,
        progress: Callable[[int, int], Any] | None = None,
        outer_state: OuterState | None = None,
    ) -> PyTree:
        """Join the run, and return the training state to continue from: a peer's, or else the given one.

        `state` is this island's own. If it is from a checkpoint, also pass the `counts` and the `outer_state` that were
        saved with it, as `clock` and `outer_state`. If it is freshly initialized from the run's seed, pass neither.

        A peer's state replaces all three, unless they have trained about as much or more. The learning-rate schedule
        then continues where the run is. Only one island, the founder, keeps a fresh state, and only if the run has not
        trained yet. The roster chooses the founder, unless `found` is given.

        A large state arrives in pieces, which may be from different steps. Another thread calls `progress(done, total)`
        with the byte counts. Raises `NoState` if there is no state to begin with, `Mismatch`, and `ValueError` if a
        peer's state has other shapes.
        """
        if self._has_left:
            raise RuntimeError(f"island {self.name!r} has left the run: make a new `Island` to join it again.")
        self._exchange.prepare(state, outer_state)
        receiver = self._make_receiver(state, clock is not None, progress)
        self._wait_for(self._open(clock, receiver.like.slices()))
        is_taken = self._join_on_all_hosts(receiver, clock is not None, found)
        if is_taken:
            state = receiver.like.placed(receiver.values)
        self._exchange.begin(self._find_parameters(state), is_taken, outer_state)
        self._wait_for(self._begin())
        return state

    def _join_on_all_hosts(self, receiver: Receiver, is_restored: bool, found: bool | None) -> bool:
        """Let the first host choose the initial state, and tell the others. Return whether it is a peer's."""
        hosts, node = self._hosts, self._node
        node.life.set_hosts(hosts.gather(self._address))
        head = {}
        if not hosts.is_first:
            receiver.serve(None)
        else:
            try:
                with self._run_in_background(self._acquire_state(receiver, is_restored, found)) as transfer:
                    receiver.serve(transfer)
                    is_taken = transfer.result()
            except Exception as error:
                if hosts.count > 1:
                    hosts.broadcast({"failed": str(error)[:2000], "mismatch": isinstance(error, Mismatch)})
                raise
            head = {"life": node.life.incarnation, "origin": node.life.origin, "total": node.clock.total}
            head |= {"taken": is_taken, "branches": node.lineage.branches}
        head, _ = hosts.broadcast(head)
        if "failed" in head:
            kind = Mismatch if head["mismatch"] else NoState
            raise kind(f"the first host of this island: {head['failed']}")
        node.life.follow_first_host(head["life"], head["origin"])
        self._total = head["total"]
        if not hosts.is_first:
            node.lineage.adopt(head["branches"], {})
        return head["taken"]

    def _make_receiver(self, state: PyTree, is_restored: bool, progress: Callable[[int, int], Any] | None) -> Receiver:
        """Make the receiver of a peer's state. It may overwrite a fresh state in place, but never a trained one."""
        if self._like:
            index_by_id = {id(leaf): index for index, leaf in enumerate(jax.tree.leaves(state))}
            self._places = [index_by_id.get(id(leaf)) for leaf in self._like]
            self._like = []
        like = Pieces(state, self._payload.names)
        is_fresh = not is_restored and not self._has_joined
        is_large = sum(getattr(leaf, "nbytes", 0) for leaf in like.leaves) > self._buffer
        replace = self._donate and is_fresh and is_large
        if self._hosts.count > 1:
            return MirroredReceiver(like, self._hosts, progress, replace=replace)
        return Receiver(like, replace=replace, progress=progress)

    def _find_parameters(self, state: PyTree) -> list[Any] | None:
        """Return the parameter leaves of a state; None unless the first `join` got the very arrays of `like`."""
        leaves = jax.tree.leaves(state)
        parameters = [leaves[index] for index in self._places if index is not None and index < len(leaves)]
        return parameters if len(parameters) == len(self._payload.names) else None

    def exchange(self, params: PyTree, state: PyTree, *, delivered: float | int = 1) -> PyTree:
        """Apply the peers' updates to `params`, offer the result to them, and return it. This waits for nobody.

        Call it after each step. `state` is what a new island would get, in the structure that `join` was given; it is
        copied only if somebody asks. `delivered` is the amount trained on since the last call, in the unit of the run's
        clock: examples, tokens or steps. Raises `Superseded` if a newer process has this island's name, and `LongAway`
        if this process was stopped for `patience` seconds, has missed more than `max_lag`, or began from a checkpoint
        and has met a peer that is far ahead: then `join` again.

        Wait for the step first, with `jax.block_until_ready`: a loop that runs ahead of its devices exchanges less.

        With `Diloco`, the first call waits until the outer steps are compiled, so that no later one does.
        """
        node = self._node
        self._check_in()
        if self._must_join:
            raise RuntimeError(_NOT_JOINED_MESSAGE)
        counted = self._exchange.count(float(delivered))
        node.clock.add(self.life, counted)
        node.held.add(self.life, counted)
        node.training.count_step()
        if not self._watchdog.is_away:
            node.lineage.advance(node.held.counts, has_trained=bool(delivered))
        if node.training.steps % self.every:
            return params
        self._hosts.in_order((params, state))
        state_order = node.donor.next_order(STATE)
        params_order = node.donor.next_order(PARAMS)
        own = StepDecision(node.clock.total, self._watchdog.is_away, state_order, params_order, node.lineage.branch)
        decision = self._hosts.agree(own)
        if not self._hosts.is_first:  # only the first host compares training histories with peers
            node.lineage.relate([decision.branch])
        self._total = decision.total
        if decision.is_away:
            self._watchdog.reset()
            self._must_join = True
            node.life.fall_behind()
            raise LongAway(
                f"island {self.name!r} {self._explain_staleness()}: call `join` again and go on from what it returns."
            )
        node.life.catch_up()
        self._hand_over(STATE, state, self._payload.names, *decision.of_state)  # first: `params` may be donated
        params = self._exchange.receive(params, delivered)
        self._hand_over(PARAMS, self._payload.float_leaves(params), (), *decision.of_params)
        self._exchange.offer(params)
        return params

    def _explain_staleness(self) -> str:
        """Return why this island must join again, for the message of `LongAway`."""
        if peer := self._node.lineage.overtaken_by:
            return f"has a stale state, and {peer!r} a newer one"
        if (missed := self._watchdog.missed) > self.max_lag:
            return f"has stalled while the clock advanced by {missed:g}, more than {self.max_lag:g}"
        return f"was away for longer than `patience`, {self.patience:g} s"

    def _hand_over(self, what: str, tree: PyTree, parameters: Sequence[str], first: int, num_bytes: int) -> None:
        """Copy the pieces of a tree that a peer has requested. Errors go to that peer, not to the training loop."""
        if not num_bytes:
            return
        try:
            batch = Pieces(tree, parameters).batch(first, num_bytes, self._hosts.copy_to_host)
        except Exception as error:
            batch = f"its {what} could not be copied: {type(error).__name__}: {error}"
        self._loop.call_soon_threadsafe(self._node.donor.deliver, what, first, batch)

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Mark a long evaluation or save, so that peers wait instead of assuming that the training loop has ended."""
        training = self._node.training
        was_working = training.is_working
        training.set_working(True)
        try:
            yield
        finally:
            # `_called_at` is None before `join`, and infinite until the first `exchange`.
            if self._called_at is not None and math.isfinite(self._called_at):
                self._called_at = self._loop.time()
                training.note_call(self._called_at)
            training.set_working(was_working)

    def finish(self, params: PyTree, model_state: PyTree = None, *, within: float = 60.0) -> Ending:
        """End the run with one model: all islands that call this get their weighted mean, bit for bit.

        `model_state`, such as BatchNorm's statistics, is averaged too. This waits up to `within` seconds for islands
        that are still training, and up to 60 times as long for one in a long step, evaluation or save. Then each island
        averages one part of the model for all, which takes as long as the links need. Call `leave` afterwards.

        An island that finishes later gets the mean if a peer is still running, and otherwise keeps its own parameters.
        `Ending.islands` lists the contributors. An island that got `LongAway`, and has not taken a peer's state since,
        receives the mean without contributing to it.
        """
        self._check_in()
        hosts = self._hosts
        with self._run_in_background(self._settle(within)) as settling:
            is_settled = False
            while not is_settled:  # peers may need parts of φ, which only this thread can read
                params = self._exchange.catch_up(params)
                is_done = bool(concurrent.futures.wait([settling], self._pause / 10).done)
                is_settled = hosts.broadcast({"done": is_done})[0]["done"]
            waited = settling.result()
        like, own = self._collect_final_leaves(params, model_state)
        references = self._exchange.references()
        agreed = (
            self._wait_for(self._compute_final_average(own, references, within, waited)) if hosts.is_first else None
        )
        islands, late = hosts.broadcast({"names": agreed and [agreed.islands, agreed.late]})[0]["names"]
        mean = broadcast_leaves(hosts, like, None if agreed is None else agreed.mean)
        return self._make_ending(params, model_state, like, FinalMean(mean, islands, late, self._node.final.work))

    def _collect_final_leaves(self, params: PyTree, model_state: PyTree) -> tuple[Pieces, list[np.ndarray]]:
        """Apply the last updates, and return the leaves of the final average with a copy of them on the host."""
        params = self._exchange.last(params)
        leaves = self._payload.float_leaves(params) + [
            leaf for leaf in jax.tree.leaves(model_state) if _is_averaged(leaf)
        ]
        return Pieces(leaves), self._hosts.copy_to_host(leaves, is_for_all=False)

    def _make_ending(self, params: PyTree, model_state: PyTree, like: Pieces, agreed: FinalMean) -> Ending:
        """Put the averaged leaves back into the trees of parameters and model state, as the result of `finish`."""
        placed = iter(like.placed(agreed.mean))
        params = self._payload.with_leaves(params, [next(placed) for _ in self._payload.names])
        model_state = jax.tree.map(lambda leaf: next(placed) if _is_averaged(leaf) else leaf, model_state)
        known, held = by_island(self.known_counts), by_island(self.counts)
        missing = sorted({name for name in known if known[name]}.difference(agreed.islands, agreed.late))
        self._has_only_taken_mean = self.name not in agreed.islands
        lost = {}
        if not self._has_only_taken_mean:  # the other contributors bring their own samples
            lost = {name: known[name] - held[name] for name in (self.name, *missing, *agreed.late)}
            self._warn_of_lost_samples(lost)
        # A stale island that has found nobody must not pass for the run's end when the run is made longer.
        if agreed.islands != [self.name] or not self._node.life.is_behind:
            self._node.held.replace(self.known_counts)
        lost_fraction = sum(lost.values()) / max(self.clock, 1)
        return Ending(params, model_state, tuple(agreed.islands), tuple(missing), tuple(agreed.late), lost_fraction)

    def _warn_of_lost_samples(self, lost: Mapping[str, float]) -> None:
        """Warn if the final model lacks many of the samples that the clock has counted. `lost` has them by island."""
        if self._hosts.is_first and sum(lost.values()) > MAX_LOST * self.clock:
            log.warning(
                "%s ends with a model that lacks %.0f %% of the run's samples: those that %s had trained on, but not "
                "passed on before a stop. Make the run longer by as much, and save more often.",
                self.name,
                100 * sum(lost.values()) / self.clock,
                ", ".join(name for name, samples in sorted(lost.items()) if samples > 0),
            )

    def leave(self) -> None:
        """Leave the run, close all connections and stop the network thread."""
        if not self._has_left:
            self._wait_for(self._leave())
            self._loop.call_soon_threadsafe(self._loop.stop)

    def status(self) -> Head:
        """Return this island's status: steps, sample counts, participation, distance, and each link's last error."""
        return self._node.hello() | self._node.describe(self._loop.time())

    def _check_in(self) -> None:
        """Raise if this island cannot exchange any more; otherwise record that the training loop is alive."""
        if self._node.superseded_error is not None:  # a newer process has taken this island's name
            raise self._node.superseded_error
        if self._failure is not None:
            raise RuntimeError(f"island {self.name!r} failed in the background: {self._failure!r}") from self._failure
        if self._called_at is None or self._has_left:
            raise RuntimeError(_NOT_JOINED_MESSAGE)
        if self._node.life.is_closed:
            raise RuntimeError(f"island {self.name!r} has finished: only `leave` is left to call.")
        node = self._node
        now = self._loop.time()
        self._watchdog.check(
            now,
            node.clock.total,
            interval=node.stats.interval / self.every,
            patience=self.patience,
            max_lag=self.max_lag,
            is_overtaken=bool(node.lineage.overtaken_by),
        )
        if not self._watchdog.is_away:
            node.training.note_call(now, step_seconds=now - min(self._called_at, now))
        self._called_at = now

    # What runs in the network thread. That thread owns `_tasks`, `_failure` and `_labels`. The training loop owns the
    # other attributes. `_open`, `_begin` and `_leave` may write them too, because the loop is blocked while they run.

    def _spawn_threadsafe(self, coroutine: Coroutine) -> None:
        """Start a coroutine in the network thread, from any thread."""
        self._loop.call_soon_threadsafe(self._spawn, coroutine)

    def _spawn(self, coroutine: Coroutine) -> asyncio.Task:
        """Start a background task, which `leave` cancels and whose error the next `exchange` raises."""
        task = self._loop.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._record_task_error)
        return task

    def _wait_for(self, coroutine: Coroutine) -> Any:
        """Run a coroutine in the network thread, and return its result."""
        with self._run_in_background(coroutine) as future:
            return future.result()

    @contextlib.contextmanager
    def _run_in_background(self, coroutine: Coroutine) -> Iterator[concurrent.futures.Future]:
        """Run a coroutine in the network thread until the `with` block ends, and yield its future."""
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            yield future
        finally:
            future.cancel()  # after Ctrl-C

    def _record_task_error(self, task: asyncio.Task) -> None:
        """Keep the error of a finished background task, so that the next `exchange` raises it."""
        del self._tasks[task]
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Superseded):
            self._node.note_superseded(error)
        elif error is not None:
            self._failure = error

    async def _blocking(self, function: Callable, *args: Any) -> Any:
        """Call a blocking function in a worker thread, so that peers are still answered."""
        return await asyncio.to_thread(function, *args)

    async def _open(self, clock: Mapping[str, float] | None, slices: Sequence[boxes.Slice] = ()) -> None:
        """Restore the sample counts, choose an incarnation newer than all earlier ones, and begin to listen."""
        node = self._node
        node.life.begin_joining()
        node.clock.merge(clock or {}, keep_zeros=True)
        if not self._has_joined:
            node.held.replace(clock or {})
        counts = node.lineage.counts if self._has_joined else node.held.counts
        node.lineage.fork(self.life, counts, is_restored=clock is not None or self._has_joined)
        if not self._is_open:
            known = await self._blocking(self._roster.incarnation, self.name)
            node.life.supersede(known)
            if node.listens:
                address = await node.transport.serve(node.answer)
                if self._advertise:
                    address = arguments.advertised_address(self._advertise, address)
                self._address = address
                self._members.advertise(address)
            self._is_open = True
            self._spawn(self._compile(slices if self._hosts.count == 1 else ()))

    async def _compile(self, slices: Sequence[boxes.Slice]) -> None:
        """Compile the exchange's programs during the join, or the training loop would stall for each new one."""
        compilations = [functools.partial(boxes.compile_slice, leaf, shape) for leaf, shape in slices]
        compilations += self._exchange.compilations()
        for compilation in compilations:
            try:
                await self._blocking(compilation)
            except Exception as error:  # `like` may be sharded unlike the parameters, and this thread has no mesh set
                log.debug("a program is compiled when it is first needed: %r", error)

    async def _begin(self) -> None:
        """Start the background tasks and greet the peers, once all hosts have their initial state."""
        if not self._has_joined:
            await self._announce()
            self._has_joined = True
            self._spawn(self._exchange.run())
            self._spawn(self._refresh_membership())
            self._spawn(self._feed_watchdog())
            self._spawn(self.census.run())
            if self._hosts.is_first:
                self._spawn(self._comparisons.run())
        self._node.lineage.forget_overtaking()
        self._node.life.end_joining()
        await self.census.greet()
        self._labels = self._members.labels()
        self._watchdog.begin(self._loop.time(), self._node.clock.total)
        self._must_join = False
        self._called_at = math.inf  # the first step may take as long to compile as it likes

    async def _announce(self) -> None:
        """Write this island's address into the roster, and mark the run as begun once it has trained."""
        if self._hosts.is_first:
            if self._node.listens:
                await self._blocking(self._roster.announce, self.name, self._address, self._node.life.incarnation)
            if self._node.clock.total:
                await self._blocking(self._roster.begun)

    async def _acquire_state(self, receiver: Receiver, is_restored: bool, found: bool | None) -> bool:
        """Fetch a peer's state or decide for the own one, and return whether a peer's was taken."""
        has_own = is_restored or self._has_joined  # an island that joins again already has a trained state
        if isinstance(self._roster, through) and not self._roster.addresses:
            await asyncio.sleep(3 * self._pause)  # if the run has begun, its islands connect within this time
        donor = await acquire_initial_state(self._node, receiver, has_own, self._look_around, self._roster, found)
        if donor is not None:
            self._exchange.discard(donor)
        return donor is not None

    @property
    def _pause(self) -> float:
        """The seconds between two polls of a background task."""
        return min(1.0, self.patience / 10)

    def _is_running(self) -> bool:
        """Return whether this process is not suspended. Only a simulation can answer no."""
        return True

    async def _feed_watchdog(self) -> None:
        """Send the watchdog heartbeats, forever. A suspended process causes a gap in them, but a long step does not."""
        while True:
            if self._is_running():
                self._watchdog.beat(self._loop.time(), self.patience)
            await asyncio.sleep(self._pause)

    async def _refresh_membership(self) -> None:
        """Announce this island in the roster and update the list of peers, forever."""
        while True:
            try:
                await self._announce()
                await self._look_around(self._pause)
            except Superseded:
                raise
            except Exception as error:  # keep training without the roster; a cloud bucket may raise any exception type
                self._node.links.errors["roster"] = f"{type(error).__name__}: {error}"
            else:
                self._node.links.errors.pop("roster", None)
            self._labels = self._members.labels()
            await asyncio.sleep(self._pause)

    async def _settle(self, within: float = 0.0) -> float:
        """Stop starting exchanges, wait for those in flight, and return the seconds spent waiting."""
        node, began = self._node, self._loop.time()
        node.close()
        node.training.set_working(True)
        if self._watchdog.is_away:
            node.life.fall_behind()
        node.donor.close("its run has ended")
        await self._exchange.settle(within)
        return self._loop.time() - began

    async def _compute_final_average(
        self, own: list[np.ndarray], references: References, within: float, waited: float
    ) -> FinalMean:
        # At its old address, a peer that has just restarted would count as gone. The run also ends without a roster.
        with contextlib.suppress(Exception):
            await asyncio.wait_for(self._look_around(self._pause), 2 * self._pause)
        return await ending.agree(self._node, own, references, within, self._pause / 4, waited)

    async def _leave(self) -> None:
        """Cancel all background tasks, tell the peers, withdraw from the roster and close the transport."""
        self._has_left = True
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if not self._node.life.is_closed:  # `finish` was not called, so the run continues without this island
            self._node.close()
            await self.census.say_goodbye()
        with contextlib.suppress(Exception):
            if self._hosts.is_first:
                await self._blocking(self._roster.withdraw, self.name, self._node.life.incarnation)
        await self._node.transport.close()


def _is_averaged(leaf: Any) -> bool:
    """Return whether a leaf of the model state is a floating-point array, and so part of the final average."""
    return isinstance(leaf, jax.Array | np.ndarray) and travels(leaf)
