"""Converts the states of the default gossip, of gossip's Adam and of its clipping, whoever has saved them.

A state is a flat dict of arrays, which all have the same leading axes of workers, or none. A *node* is the part below
one prefix of the names. Its fields tell its kind, since a checkpoint has no types.
"""

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax.numpy as jnp

Leaves = Mapping[str, Any]
DEFAULT_GOSSIP = {"grids", "last_step", "stride"}
# Up to version 0.13, the default gossip had either of these around its optimizer, or both. Pure gossip still has.
WRAPPERS = ({"reference"}, {"last_update", "correlation"})
STATISTICS = {"mean", "num_averaged"}


def migrate_call(stored: Leaves, like: Leaves, begin: Callable[[str], Any]) -> dict[str, Any]:
    """Return the stored leaves under the names of today's state `like`, and `begin(name)` for those that begin anew.

    Leaves that differ for another reason than their release stay as they are, so the caller must compare the names.

    >>> stored = {"algorithm/optimizer/0/count": 7, "algorithm/reference/w": 1.0, "count": 7}
    >>> migrate_call(stored, {"algorithm/0/count": 0, "count": 0}, lambda name: 0)
    {'algorithm/0/count': 7, 'count': 7}
    """
    state, new = dict(stored), []
    counted = [f"{node}algorithm/" for node in _find_nodes(like, {"algorithm", "count"})]
    for root in dict.fromkeys(counted + _find_nodes(like, DEFAULT_GOSSIP)):
        state, added = _rewrap(state, like, root)
        new += added
    for node in _find_nodes(like, {"count", "mu", "nu"}):
        state, added = _convert_adam(state, like, node)
        new += added
    # Up to version 0.13, clipping had no state, and Muon's steps were not lengthened.
    for node in _find_nodes(like, STATISTICS) + _find_nodes(like, {"squares", "statistics"}):
        new += [] if _below(state, node) else _below(like, node)
    return state | {name: begin(name) for name in new}


def put_behind_clipping(stored: Leaves, root: str) -> dict[str, Any]:
    """Move MaxText's optimizer to the second place of a chain. Up to version 0.13, clipping was outside of it."""
    if _find_nodes(stored, DEFAULT_GOSSIP):
        return dict(stored)
    inner, own = _unwrap(stored, root)
    moved = {name: f"{inner}1/{name.removeprefix(inner)}" for name in _below(stored, inner) if name not in own.values()}
    return {moved.get(name, name): leaf for name, leaf in stored.items()}


def _below(names: Collection[str], node: str) -> list[str]:
    return [name for name in names if f"{name}/".startswith(node)]


def _list_fields(names: Collection[str], node: str) -> set[str]:
    return {name.removeprefix(node).partition("/")[0] for name in names if name.startswith(node)}


def _find_nodes(names: Collection[str], fields: set[str]) -> list[str]:
    """Return the prefixes of the nodes that have all these fields."""
    field = min(fields)
    nodes = (name[: match.start()] for name in names for match in re.finditer(f"(?<![^/]){field}(?![^/])", name))
    return [node for node in dict.fromkeys(nodes) if fields <= _list_fields(names, node)]


def _unwrap(names: Collection[str], node: str) -> tuple[str, dict[tuple[bool, str], str]]:
    """Return the prefix of the optimizer inside gossip's wrappers, and their own leaves by keys that ignore nesting."""
    own = {}
    while (fields := _list_fields(names, node) - {"optimizer"}) in WRAPPERS or fields >= DEFAULT_GOSSIP:
        for field in fields:
            own |= {(fields in WRAPPERS, name.removeprefix(node)): name for name in _below(names, f"{node}{field}/")}
        node += "optimizer/"
    return node, own


def _rewrap(state: Leaves, like: Leaves, root: str) -> tuple[dict[str, Any], list[str]]:
    """Move an optimizer's state into today's wrappers, and list those of their leaves that were not stored."""
    (was, stored), (now, wanted) = _unwrap(state, root), _unwrap(like, root)
    moved = {name: now + name.removeprefix(was) for name in state if name.startswith(was)}
    dropped = set(stored.values())
    leaves = {moved.get(name, name): leaf for name, leaf in state.items() if name not in dropped}
    leaves |= {name: state[stored[key]] for key, name in wanted.items() if key in stored}
    return leaves, [name for key, name in wanted.items() if key not in stored]


def _convert_adam(state: Leaves, like: Leaves, node: str) -> tuple[dict[str, Any], list[str]]:
    """Convert what Adam knows of the noise in its second moment, and list its leaves that begin anew.

    A moment without that knowledge counts as all signal, so its steps keep their length. Up to version 0.12, Adam could
    be plain, or keep the previous gradient in place of its sketches.
    """

    def list_extras(names: Collection[str], *fields: str) -> list[str]:
        return [name for field in fields for name in _below(names, f"{node}{field}/")]

    def has_sketches(names: Collection[str]) -> bool:
        return any(name.endswith("/sketches") for name in list_extras(names, "last"))

    extras = "signal", "last", "noise", "own", "statistics"
    stored, wanted, moments = list_extras(state, *extras), list_extras(like, *extras), list_extras(like, "nu")
    if not wanted or set(stored) == set(wanted) or not state.keys() >= {*moments, f"{node}count"}:
        return dict(state), []
    leaves = {name: leaf for name, leaf in state.items() if name not in stored}
    leading = jnp.ndim(state[f"{node}count"])

    def sum_moments(names: Collection[str]) -> dict[int, Any]:
        """Sum each moment, by its leaf's index. That counts frozen leaves too, which have no sketches."""
        indices = range(len(list_extras(names, "signal")))
        if has_sketches(names):
            indices = [i for i in indices if _below(names, f"{node}last/tree/{i}/")]
        values = (jnp.real(state[name]) for name in moments)
        sums = [jnp.sum(x, tuple(range(leading, x.ndim)), jnp.float32) for x in values]
        return dict(zip(indices, sums, strict=True)) if len(indices) == len(sums) else {}

    if (noise := f"{node}noise") in like and (sums := sum_moments(stored)):
        shares = [jnp.zeros_like(sums[min(sums)])] * len(list_extras(stored, "signal"))
        for i, total in sums.items():
            signal = state[f"{node}signal/{i}"]
            shares[i] = jnp.where((signal == 0) | ~(total > 0), 0, 1 - jnp.clip(signal / total, 0, 1))
        leaves[noise] = jnp.stack(shares, -1)
    elif noise in state:  # no signal at all would count as all signal
        shares = jnp.maximum(1 - state[noise], 1e-6)
        leaves |= {f"{node}signal/{i}": shares[..., i] * total for i, total in sum_moments(wanted).items()}
    elif noise not in like:
        leaves |= {name: state[name] for name in list_extras(stored, "signal")}
    return leaves, [name for name in wanted if name not in leaves]
