"""Converts DiLoCo's bookkeeping to and from a checkpoint's JSON record, and validates a restored outer state.

The saved arrays have the parameters' shapes, so a run can resume with another split into segments and parts. The
package's docstring defines these terms, and tick, receipt and work.
"""

import zlib
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from crossover_jax._base.outer_state import OuterState
from crossover_jax.islands.outer.ledger import NEVER, Ledger, Receipt, weighted_sum
from crossover_jax.islands.outer.replica import Stamp, State
from crossover_jax.islands.outer.segments import SegmentedParameters


def states_to_record(states: Sequence[State], checksums: Sequence[Sequence[int]]) -> dict[str, Any]:
    """Summarize all parts' states as JSON. The saved versions are valid only for values with these `checksums`."""
    receipts: dict[str, Receipt] = {}
    for state in states:
        receipts = {**state.ledger.receipts, **receipts}
        receipts |= {name: max(receipt, receipts[name]) for name, receipt in state.ledger.receipts.items()}
    return {
        "tick": max(state.stamp.tick for state in states),
        "samples": sum(state.stamp.work for state in states) / len(states),
        "work": weighted_sum((1 / len(states), state.ledger.work) for state in states),
        "in_momentum": weighted_sum((1 / len(states), state.ledger.in_momentum) for state in states),
        "receipts": {name: list(receipt) for name, receipt in receipts.items()},
        "checksum": _combine_checksums(checksums),
        "versions": " ".join(f"{tick},{digest:x}" for tick, digest in (state.stamp.version for state in states)),
    }


def states_from_record(record: dict[str, Any], checksums: Sequence[Sequence[int]]) -> list[list[State]]:
    """Rebuild each part's state from a checkpoint's record, by segment and row.

    If the `checksums` differ from the saved ones, as after a change of `every`, the versions are derived from them. So
    islands that have saved the same global parameters still get the same versions.
    """
    every, segments = len(checksums), []
    versions = iter(record["versions"].split() if record.get("checksum") == _combine_checksums(checksums) else ())
    for segment, its_checksums in enumerate(checksums):

        def last_turn(tick: int, segment: int = segment) -> int:
            """Return the last tick, up to `tick`, at which this segment was due."""
            return max(tick - (tick - segment) % every, -1) if tick > NEVER else tick

        receipts = {name: Receipt(last_turn(tick), *rest) for name, (tick, *rest) in record["receipts"].items()}
        ledger, states = Ledger(record["work"], receipts, record["in_momentum"]), []
        for checksum in its_checksums:
            tick, digest = next(versions, f"{last_turn(record['tick'])},{checksum:x}").split(",")
            states.append(State(Stamp(int(tick), int(digest, 16), record["samples"], ""), ledger))
        segments.append(states)
    return segments


def _combine_checksums(checksums: Sequence[Sequence[int]]) -> int:
    return zlib.crc32(repr(checksums).encode())


def check(saved: Any, parameters: SegmentedParameters) -> None:
    """Raise `ValueError` unless `saved` is an `OuterState` whose arrays have the shapes of these parameters."""
    if not isinstance(saved, OuterState):
        raise ValueError(f"`outer_state` must be an `islands.OuterState` or None, got {type(saved).__name__}.")
    for field in ("slow", "momentum"):
        shapes = [np.shape(leaf) for leaf in jax.tree.leaves(getattr(saved, field))]
        if shapes != [leaf.shape for leaf in parameters.shapes]:
            raise ValueError(
                f"`outer_state.{field}` must have the shapes of the {len(parameters.shapes)} floating-point leaves of "
                f"`like`, got {len(shapes)} others: pass what `outer_state()` returned for this model."
            )
