"""Converts the training state in a checkpoint. A state is a flat dict of arrays with a leading axis of workers.

Parameters, statistics and Adam's moments are the same in all releases, though some had other names.
"""

import re
from collections.abc import Mapping
from typing import Any

import jax.numpy as jnp
import numpy as np

from crossover_jax.migrations.calls import migrate_call

Leaves = dict[str, Any]


def migrate_state(stored: Leaves, like: Leaves, config: Mapping[str, Any], checkpoint_format: int) -> Leaves:
    """Return a checkpoint's leaves under today's names, with today's meanings.

    `like` has the shapes of today's state, and `config` is the checkpoint's migrated one. Leaves that differ from
    `like` for another reason than their release stay as they are.
    """
    state = stored
    if checkpoint_format == 1:
        state = _add_tracker(state)
    if checkpoint_format == 2:
        state = _convert_note(state)
    if config.get("optimizer") == "muon":
        state = _convert_muon(state, config["muon.beta"])
    state = migrate_call(
        state, like, lambda name: jnp.zeros(like[name].shape, like[name].dtype, device=like[name].sharding)
    )
    # A reference of weight deltas could be wider than it is today. Any value will do that all workers share.
    wide = [name for name in state.keys() & like.keys() if name.startswith("algorithm/reference/")]
    return state | {name: state[name].astype(like[name].dtype) for name in wide if state[name].dtype == np.float32}


def _add_tracker(state: Leaves) -> Leaves:
    """Put the bare optimizer state of format 1 into a chain, which ends in the count of skipped updates."""
    prefix = "algorithm/optimizer/" if any(name.startswith("algorithm/optimizer/") for name in state) else "algorithm/"
    chained = {re.sub(f"^{prefix}", f"{prefix}0/", name): leaf for name, leaf in state.items()}
    return chained | _tracker(f"{prefix}1/", np.ones(len(next(iter(state.values()))), bool))


def _convert_note(state: Leaves) -> Leaves:
    """Convert the two counters of format 2, which differ after a skipped update."""
    (prefix,) = (name.removesuffix("taken") for name in state if re.fullmatch(r"algorithm/(\w+/)?\d/taken", name))
    state = dict(state)
    is_applied = state.pop(f"{prefix}taken") == state.pop(f"{prefix}count").astype(np.float32)
    return state | _tracker(prefix, is_applied)


def _tracker(prefix: str, is_applied: Any) -> Leaves:
    return {f"{prefix}last_finite": is_applied, f"{prefix}total_notfinite": (~is_applied).astype(np.int32)}


def _convert_muon(state: Leaves, beta: float) -> Leaves:
    """Convert the state of `optax.contrib.muon`, which served up to version 0.6.

    Its momentum is an average, and ours is a sum. Its correction of the average's bias, early in a run, is lost.
    """
    suffix = "0/inner_states/muon/inner_state/0/ns_coeffs"
    chain = next((name.removesuffix(suffix) for name in state if name.endswith(suffix)), None)
    if chain is None:
        return state
    muon, adam = (f"{chain}0/inner_states/{part}/inner_state/" for part in ("muon", "adam"))
    converted = {}
    for name, leaf in state.items():
        if name.startswith(f"{muon}0/mu/"):
            converted[name.replace(f"{muon}0/mu/", f"{muon}0/trace/")] = leaf / np.asarray(1 - beta, leaf.dtype)
        elif not name.startswith(muon):
            converted[name.replace(f"{adam}0/", adam).replace(f"{chain}3/count", f"{chain}2/count")] = leaf
    return converted
