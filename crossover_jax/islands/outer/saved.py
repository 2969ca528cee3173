"""φ and its momentum for a checkpoint. They are kept in the parameters' shapes, and nothing depends on the cut."""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.islands.outer.arithmetic import Arithmetic
from crossover_jax.islands.outer.ledger import NEVER, Ledger, Receipt, weighted_sum
from crossover_jax.islands.outer.replica import Stamp, State
from crossover_jax.islands.outer.segments import SegmentedParameters


class OuterState(NamedTuple):
    """What `Island.outer_state` returns, and `Island.join` takes.

    >>> saved = OuterState(slow={"w": np.ones(2)}, momentum={"w": np.zeros(2)}, record={"tick": 7})
    >>> saved.slow["w"].tolist()
    [1.0, 1.0]
    """

    slow: PyTree  # φ: numpy arrays like the parameters, in float32 or wider; None for leaves that do not travel
    momentum: PyTree  # likewise
    record: dict[str, Any]  # JSON: how far φ is, and whose work it holds


def record_of(states: Sequence[State]) -> dict[str, Any]:
    """The mean or the latest over all parts."""
    receipts: dict[str, Receipt] = {}
    for state in states:
        receipts = {**state.ledger.receipts, **receipts}
        receipts |= {name: max(receipt, receipts[name]) for name, receipt in state.ledger.receipts.items()}
    return {
        "tick": max(state.stamp.tick for state in states),
        "samples": sum(state.stamp.work for state in states) / len(states),
        "work": weighted_sum((1 / len(states), state.ledger.work) for state in states),
        "receipts": {name: list(receipt) for name, receipt in receipts.items()},
    }


def slow_leaves(segments: Sequence[Sequence[State]], parameters: SegmentedParameters) -> list[np.ndarray]:
    return parameters.joined([[state.values.slow for state in states] for states in segments])


def on_all_hosts(
    segments: Sequence[Sequence[State]], record: dict[str, Any] | None, parameters: SegmentedParameters
) -> OuterState | None:
    """The outer state of the first host's parts and record, if it has one. All hosts must call this."""
    hosts, text = parameters.hosts, json.dumps(record).encode()
    record = json.loads(hosts.tell({"body": len(text)}, text)[1].tobytes())
    if record is None:
        return None
    if hosts.is_first:
        momenta = [[jax.tree.leaves(state.values.optimizer_state) for state in states] for states in segments]
        trees = [slow_leaves(segments, parameters), parameters.joined(momenta)]
    else:
        trees = [[np.empty(leaf.shape, widened(leaf.dtype)) for leaf in parameters.shapes]] * 2
    slow, momentum = (parameters.tree_of(hosts.broadcast(leaves)) for leaves in trees)
    return OuterState(slow, momentum, record)


def states_of(saved: OuterState, segment: int, parameters: SegmentedParameters, arithmetic: Arithmetic) -> list[State]:
    """The parts of a segment. Islands that have saved the same φ get the same versions, and so fetch nothing."""

    def last_turn(tick: int) -> int:
        return max(tick - (tick - segment) % parameters.every, -1) if tick > NEVER else tick

    record = saved.record
    receipts = {name: Receipt(last_turn(tick), *rest) for name, (tick, *rest) in record["receipts"].items()}
    ledger = Ledger(record["work"], receipts)
    slow, momentum = (parameters.cut(jax.tree.leaves(tree), segment) for tree in (saved.slow, saved.momentum))
    parts = list(map(arithmetic.values_of, slow, momentum))
    return [State(Stamp(last_turn(record["tick"]), x.digest(), record["samples"], ""), x, ledger) for x in parts]


def check(saved: Any, parameters: SegmentedParameters) -> None:
    """Raise `ValueError` unless this is the outer state of such parameters."""
    if not isinstance(saved, OuterState):
        raise ValueError(f"`outer_state` must be an `islands.OuterState` or None, got {type(saved).__name__}.")
    for field in ("slow", "momentum"):
        shapes = [np.shape(leaf) for leaf in jax.tree.leaves(getattr(saved, field))]
        if shapes != [leaf.shape for leaf in parameters.shapes]:
            raise ValueError(
                f"`outer_state.{field}` must have the shapes of the {len(parameters.shapes)} floating-point leaves of "
                f"`like`, got {len(shapes)} others: pass what `outer_state()` returned for this model."
            )
