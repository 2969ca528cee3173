"""Checks of a message before it is used: does it follow the protocol, and may its sender ask for this?"""

import re
import reprlib
from collections.abc import Mapping
from typing import Any, TypeGuard

from crossover_jax.islands.network.roster import NAME, OBSERVER
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.protocol.layout import PROTOCOL, VERSIONS, Layout

STATE, PARAMS = "state", "params"
FINAL, MEAN = "last parameters", "mean"  # of an island that has finished
TREES = (STATE, PARAMS, FINAL, MEAN)
OF_GOSSIP, OF_OUTER_STEPS = ("exchange", "outcome", "prepare"), ("outer", "repair", "greet")
REQUESTS = (*OF_GOSSIP, *OF_OUTER_STEPS, "status", "members", "settings", "compare", "census", "part", *TREES)
LIGHTEST, HEAVIEST = 1e-9, 1e15  # weights
SAME_VERSION = "install the same version on all"
LONGEST_LABEL = 64
OTHERS = 64  # how many names outside the roster have their last error kept


def is_name(said: Any) -> TypeGuard[str]:
    """Return whether this can be an island's name."""
    return isinstance(said, str) and len(said) < 64


def is_island(said: Any) -> TypeGuard[str]:
    """Return whether this is a name that `Island` accepts."""
    return isinstance(said, str) and said != OBSERVER and NAME.fullmatch(said) is not None


def is_address(said: Any) -> TypeGuard[str]:
    """Return whether this can be a "host:port"."""
    return isinstance(said, str) and re.fullmatch(r"[][A-Za-z0-9_.:%-]{1,255}:[0-9]{1,5}", said) is not None


def is_label(said: Any) -> TypeGuard[str]:
    """Return whether this can be an island's label."""
    return isinstance(said, str) and len(said) <= LONGEST_LABEL and said.isascii()


def is_incarnation(said: Any) -> TypeGuard[int]:
    """Return whether this can be an incarnation, the number that tells the starts of an island apart."""
    return isinstance(said, int) and 0 <= said < 1 << 62


def is_count(said: Any) -> TypeGuard[float]:
    """Return whether this can be an amount of examples, tokens or seconds."""
    return isinstance(said, int | float) and 0 <= said <= 1e18


def is_weight(said: Any) -> TypeGuard[float]:
    """Return whether this can be an island's weight."""
    return is_count(said) and LIGHTEST <= said <= HEAVIEST


def weight_problem(head: Head) -> str:
    """Return why the averaging coefficient in a header is invalid; empty if it is valid."""
    if is_weight(head.get("weight", 1)):
        return ""
    return f"a weight must be a number from {LIGHTEST:g} to {HEAVIEST:g}, got {short(head['weight'])}"


def short(said: Any) -> str:
    """Turn any value from a peer into short, printable text for an error message.

    >>> short("a\\x1b[2J" + 1000 * "b")[:6]
    'a?[2Jb'
    """
    text = said[:300] if isinstance(said, str) else reprlib.repr(said)
    return "".join(letter if letter.isprintable() else "?" for letter in text)


def as_dict(said: Any) -> dict[str, Any]:
    """Return a value from a peer if it is a dict, and else an empty dict."""
    return said if isinstance(said, dict) else {}


def hosts_in(head: Head) -> list[str]:
    """Return the addresses of an island's hosts, if it has named any."""
    said = head.get("hosts")
    return said if isinstance(said, list) and all(isinstance(address, str) for address in said) else []


def other_version(head: Head) -> str:
    """Return the error message for a header of another protocol version; empty for one of ours.

    >>> print(other_version({}))
    islands of crossover-jax 0.2 (protocol 1) and 0.4 (protocol 3) cannot work together: install the same version on all
    """
    said = head.get("protocol", 1)  # the first version did not say it
    if said == PROTOCOL:
        return ""
    version = VERSIONS.get(said, "of another version") if isinstance(said, int) else "of another version"
    return (
        f"islands of crossover-jax {version} (protocol {short(said)}) and {VERSIONS[PROTOCOL]} (protocol {PROTOCOL}) "
        f"cannot work together: {SAME_VERSION}"
    )


def other_run(head: Head, layout: Layout) -> str:
    """Describe how the model of a message's sender differs from ours; empty if it does not."""
    if head.get("model") != layout.model:
        return "another model: names, shapes or dtypes of its parameters differ"
    if head.get("base", "") != layout.base:
        return "another model: its frozen base, or the reference of its differences, has other values"
    return ""


def refusal(head: Head, certified: str | None, layout: Layout, incarnations: Mapping[str, int]) -> Head | None:
    """Validate a request, and return the reply that refuses it, or None. `certified` is the asker's name by TLS."""
    name, incarnation, do = head.get("from"), head.get("incarnation"), head.get("do")
    if not is_name(name) or not is_incarnation(incarnation) or not isinstance(head.get("clock"), dict):
        return {"refused": "a message that is not in this protocol"}
    if (name, do) != (OBSERVER, "status") and (why := other_version(head)):
        return {"refused": why}
    if do not in REQUESTS:
        return {"refused": f"{short(do)} is nothing that can be asked for"}
    if why := weight_problem(head):
        return {"refused": why}
    if certified not in (None, name):
        return {"refused": f"the certificate is that of {certified!r}, not of {short(name)!r}"}
    if name == OBSERVER:
        if do not in ("status", "members", PARAMS):
            return {"refused": f"{OBSERVER!r} may look, and nothing else"}
        is_other = do == PARAMS and head.get("model") != layout.model  # it has neither base nor reference
        return {"refused": other_run(head, layout)} if is_other else None
    if do not in ("status", "settings") and (why := other_run(head, layout)):
        return {"refused": why}
    # An id must belong to the asker. Otherwise an island could decide on an exchange between two others.
    id, life = head.get("id"), f"{name}@{incarnation}:"
    if do in ("exchange", "outcome") and not (isinstance(id, str) and id.startswith(life) and len(id) < 200):
        return {"refused": f"{short(id)} is no exchange of this asker"}
    is_exchange = do in ("exchange", "prepare", *OF_OUTER_STEPS)
    return _refusal_of_exchange(head, layout, incarnations.get(name, 0)) if is_exchange else None


def _refusal_of_exchange(head: Head, layout: Layout, newest: int) -> Head | None:
    """Return the reply that refuses an exchange of another layout, an old process or a bad segment; or None."""
    if head.get("fingerprint") != layout.fingerprint:
        return {"refused": "another cut, wire or version of the protocol: fingerprints differ"}
    if head["incarnation"] < newest:
        return {"refused": f"a newer process has the name {head['from']!r}", "superseded": newest}
    if head["do"] in OF_OUTER_STEPS:
        return None
    if head["do"] == "exchange":
        segments = [head.get("segment")]
    elif isinstance(head.get("count"), int) and all(isinstance(head.get(key), list) for key in ("segments", "kept")):
        segments = head["segments"] + head["kept"]
    else:
        return {"refused": "a message that is not in this protocol"}
    for segment in segments:
        if not isinstance(segment, int) or not 0 <= segment < len(layout.segments):
            return {"refused": f"there is no segment {short(segment)}"}
    return None
