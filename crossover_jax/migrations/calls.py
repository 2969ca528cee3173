"""Converts the states of `crossover_adamw`, `with_crossover` and `gossip_adamw` that users' own programs have saved."""

import re
from collections.abc import Collection


def match_stored_leaves(stored: Collection[str], wanted: Collection[str]) -> dict[str, str | None]:
    """Map each of today's leaves to its stored name, or to None if it begins anew. Leaves without a match are left out.

    Up to version 0.12, the calls had a reference of weight deltas only on request, which nests their state one level
    deeper. `gossip_adamw` could keep the previous gradient in place of its sketches. `with_crossover` took plain
    Adam, which has no estimate of the signal.

    >>> match_stored_leaves(["algorithm/0/count"], ["algorithm/optimizer/0/count", "algorithm/reference/w"])
    {'algorithm/optimizer/0/count': 'algorithm/0/count', 'algorithm/reference/w': None}
    """
    sources = {_unwrap(name): name for name in stored}
    has_sketches = any(name.endswith("/sketches") for name in sources)
    matches: dict[str, str | None] = {}
    for name in wanted:
        is_new_signal = "/signal/" in name and _unwrap(name) not in sources
        if ("last/tree/" in name or is_new_signal) and not has_sketches:
            matches[name] = None
        elif _unwrap(name) in sources or re.search(r"(^|/)algorithm/reference(/|$)", name):
            matches[name] = sources.get(_unwrap(name))
    return matches


def list_lost_leaves(stored: Collection[str], matches: dict[str, str | None]) -> list[str]:
    """Return the stored leaves that today's state has no place for, apart from a previous gradient."""
    return [name for name in stored if name not in matches.values() and "last/tree" not in name]


def _unwrap(name: str) -> str:
    """Drop the levels of gossip's wrappers from a name, and the attribute in which flax.nnx keeps an array."""
    return re.sub(r"(?<=algorithm/)(optimizer/)+", "", name).removesuffix("/value")
