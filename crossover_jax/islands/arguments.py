"""Validation of the arguments of `Island`."""

import json
from collections.abc import Mapping
from typing import Any

from crossover_jax.exchange.cuts import check_cut
from crossover_jax.islands.network.roster import Roster, through
from crossover_jax.islands.network.stream import LONGEST_HEAD
from crossover_jax.islands.network.transport import split_address
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.protocol.heads import LONGEST_LABEL, MAX_WEIGHT, MIN_WEIGHT, is_address, is_label, is_weight
from crossover_jax.islands.protocol.layout import digest

MOST_TERMS = 64  # entries of `terms`, the settings that must be equal on all islands
LONGEST_TERM = 200  # characters; a longer value is truncated, and its hash appended


def check_algorithm(algorithm: Any, *, cut: Any, wire: Any, every: int, rounds: int, reference: Any) -> None:
    """Raise `ValueError` unless the arguments describe either gossip or DiLoCo."""
    if algorithm is None and cut is None:
        raise ValueError(
            "an island needs `cut=cj.by_size(8)` or another cut to gossip, or `algorithm=islands.Diloco()`."
        )
    if algorithm is None:
        check_cut(cut)
        return
    if not isinstance(algorithm, Diloco):
        raise ValueError(f"`algorithm` must be an `islands.Diloco()`, or None for gossip, got {algorithm!r}.")
    is_given = {"cut": cut is not None, "wire": wire is not None, "reference": reference is not None}
    is_given |= {"every": every != 1, "rounds": rounds != 1}
    if names := [name for name in is_given if is_given[name]]:
        raise ValueError(
            f"`{names[0]}` is read only by gossip: leave it out. `islands.Diloco` has its own `every` and `wire`."
        )


def check_label_and_settings(label: str, settings: Any) -> None:
    """Raise `ValueError` unless the label and the settings fit into a message's header."""
    if not is_label(label):
        raise ValueError(f"`label` must be at most {LONGEST_LABEL} characters of ASCII, got {label!r}.")
    try:
        length = len(json.dumps(settings))
    except TypeError as error:
        raise ValueError(f"`settings` must be JSON, and are not: {error}.") from error
    if length > LONGEST_HEAD // 2:
        raise ValueError(f"`settings` must have at most {LONGEST_HEAD // 2} bytes as JSON, got {length}.")


def check_addresses(roster: Roster, bind: str | None, advertise: str | None, hosts: int) -> None:
    """Raise `ValueError` unless `bind` and `advertise` suit the roster and the number of hosts."""
    if bind is None and advertise is not None:
        raise ValueError(
            f"`advertise` must be None for an island that does not listen, got {advertise!r}: pass `bind`."
        )
    if advertise:
        advertised_address(advertise, "host:1")
    if hosts > 1 and (bind is None or isinstance(roster, through)):
        raise ValueError(
            f"an island of several hosts, here {hosts}, must listen and must be in a directory, a list or a DNS name: "
            "pass `bind`, and such a roster."
        )


def advertised_address(advertise: str, bound: str) -> str:
    """Return the address that peers should dial. A missing port, or port 0, is replaced by the port of `bound`.

    >>> [advertised_address(address, "10.0.0.1:7000") for address in ("a.org", "a.org:0", "a.org:80", "::1", "[::1]")]
    ['a.org:7000', 'a.org:7000', 'a.org:80', '[::1]:7000', '[::1]:7000']
    """
    address = advertise
    if address.count(":") > 1 and "[" not in address and _lacks_port(address):
        address = f"[{address}]"
    if ":" not in address.rpartition("]")[2] or address.endswith(":0"):
        address = f"{address.removesuffix(':0')}:{bound.rpartition(':')[2]}"
    if not is_address(address) or split_address(address)[0] in ("0.0.0.0", "::"):
        raise ValueError(f'`advertise` must be the "host:port" at which others reach this island, got {advertise!r}.')
    return address


def _lacks_port(address: str) -> bool:
    """Return whether an unbracketed IPv6 address has no port. A last group of 4+ decimal digits counts as one."""
    last = address.rpartition(":")[2]
    return not (last.isdigit() and len(last) >= 4)


def validate_weight(weight: Any) -> float:
    """Return an averaging coefficient as a float. Raises `ValueError` if it is out of range."""
    number = weight.item() if hasattr(weight, "item") else weight
    if not is_weight(number):
        raise ValueError(f"`weight` must be a number from {MIN_WEIGHT:g} to {MAX_WEIGHT:g}, got {weight!r}.")
    return float(number)


def validate_terms(terms: Mapping[str, str]) -> dict[str, str]:
    """Check the settings that all islands must share, and return them sorted, with long values shortened."""
    if len(terms) > MOST_TERMS or not all(is_label(name) and isinstance(value, str) for name, value in terms.items()):
        raise ValueError(f"`terms` must have at most {MOST_TERMS} texts, by short names in ASCII, got {terms!r}.")
    return {
        name: value if len(value) <= LONGEST_TERM else f"{value[:LONGEST_TERM]}… ({digest(value)})"
        for name, value in sorted(terms.items())
    }
