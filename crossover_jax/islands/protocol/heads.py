"""Validation of heads, the JSON headers of messages: are they well-formed, and may the sender make this request?

`refusal` checks every incoming request. A request names its kind in the field "do", and its sender in "from".
"""

import re
import reprlib
from collections.abc import Mapping
from typing import Any, TypeGuard

from crossover_jax.islands.network.roster import NAME, OBSERVER
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.protocol.layout import PROTOCOL, Layout

STATE, PARAMS = "state", "params"
FINAL, MEAN = "last parameters", "mean"  # available once an island has finished
TREE_REQUESTS = (STATE, PARAMS, FINAL, MEAN)  # the requests that download a pytree
GOSSIP_REQUESTS, OUTER_STEP_REQUESTS = ("exchange", "outcome", "prepare"), ("outer", "repair", "greet")
REQUESTS = (
    *GOSSIP_REQUESTS,
    *OUTER_STEP_REQUESTS,
    "status",
    "members",
    "settings",
    "compare",
    "census",
    "part",
    *TREE_REQUESTS,
)
MIN_WEIGHT, MAX_WEIGHT = 1e-9, 1e15  # the range of an island's averaging coefficient
SAME_VERSION = "install the same version on all"
LONGEST_LABEL = 64
MAX_UNKNOWN_NAMES = 64  # how many names outside the roster have their last error kept


def is_name(value: Any) -> TypeGuard[str]:
    """Return whether a value is a string that is short enough for a sender's name."""
    return isinstance(value, str) and len(value) < 64


def is_island(value: Any) -> TypeGuard[str]:
    """Return whether this is a name that `Island` accepts."""
    return isinstance(value, str) and value != OBSERVER and NAME.fullmatch(value) is not None


def is_address(value: Any) -> TypeGuard[str]:
    """Return whether this can be a "host:port"."""
    return isinstance(value, str) and re.fullmatch(r"[][A-Za-z0-9_.:%-]{1,255}:[0-9]{1,5}", value) is not None


def is_label(value: Any) -> TypeGuard[str]:
    """Return whether this can be an island's label."""
    return isinstance(value, str) and len(value) <= LONGEST_LABEL and value.isascii()


def is_incarnation(value: Any) -> TypeGuard[int]:
    """Return whether this can be an incarnation, the number that tells the starts of an island apart."""
    return isinstance(value, int) and 0 <= value < 1 << 62


def is_count(value: Any) -> TypeGuard[float]:
    """Return whether a value is a number from 0 to 1e18, as a count of examples, tokens or seconds must be."""
    return isinstance(value, int | float) and 0 <= value <= 1e18


def is_weight(value: Any) -> TypeGuard[float]:
    """Return whether this can be an island's weight."""
    return is_count(value) and MIN_WEIGHT <= value <= MAX_WEIGHT


def weight_problem(head: Head) -> str:
    """Return why the averaging coefficient in a header is invalid; empty if it is valid."""
    if is_weight(head.get("weight", 1)):
        return ""
    return f"a weight must be a number from {MIN_WEIGHT:g} to {MAX_WEIGHT:g}, got {printable(head['weight'])}"


def printable(value: Any) -> str:
    """Turn any value from a peer into short, printable text for an error message.

    >>> printable("a\\x1b[2J" + 1000 * "b")[:6]
    'a?[2Jb'
    """
    text = value[:300] if isinstance(value, str) else reprlib.repr(value)
    return "".join(letter if letter.isprintable() else "?" for letter in text)


def as_dict(value: Any) -> dict[str, Any]:
    """Return a value from a peer if it is a dict, and else an empty dict."""
    return value if isinstance(value, dict) else {}


def parse_hosts(head: Head) -> list[str]:
    """Return the addresses of an island's hosts, if it has named any."""
    value = head.get("hosts")
    return value if isinstance(value, list) and all(isinstance(address, str) for address in value) else []


def describe_version_mismatch(head: Head) -> str:
    """Return the error message for a header of another protocol version; empty for one of ours.

    >>> print(describe_version_mismatch({"protocol": 3}))
    islands of crossover-jax with the protocols 3 and 4 cannot work together: install the same version on all
    """
    if (theirs := head.get("protocol")) == PROTOCOL:
        return ""
    protocols = f"{printable(theirs)} and {PROTOCOL}"
    return f"islands of crossover-jax with the protocols {protocols} cannot work together: {SAME_VERSION}"


def describe_model_mismatch(head: Head, layout: Layout) -> str:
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
    if (name, do) != (OBSERVER, "status") and (why := describe_version_mismatch(head)):
        return {"refused": why}
    if do not in REQUESTS:
        return {"refused": f"{printable(do)} is nothing that can be asked for"}
    if why := weight_problem(head):
        return {"refused": why}
    if certified not in (None, name):
        return {"refused": f"the certificate is that of {certified!r}, not of {printable(name)!r}"}
    if name == OBSERVER:
        if do not in ("status", "members", PARAMS):
            return {"refused": f"{OBSERVER!r} may look, and nothing else"}
        # An observer has no frozen base or reference to compare.
        is_other = do == PARAMS and head.get("model") != layout.model
        return {"refused": describe_model_mismatch(head, layout)} if is_other else None
    if do not in ("status", "settings") and (why := describe_model_mismatch(head, layout)):
        return {"refused": why}
    # An id must belong to the asker. Otherwise an island could decide on an exchange between two others.
    id, life = head.get("id"), f"{name}@{incarnation}:"
    if do in ("exchange", "outcome") and not (isinstance(id, str) and id.startswith(life) and len(id) < 200):
        return {"refused": f"{printable(id)} is no exchange of this asker"}
    is_exchange = do in ("exchange", "prepare", *OUTER_STEP_REQUESTS)
    return _validate_exchange(head, layout, incarnations.get(name, 0)) if is_exchange else None


def _validate_exchange(head: Head, layout: Layout, newest: int) -> Head | None:
    """Return the reply that refuses an exchange of another layout, an old process or a bad segment; or None."""
    if head.get("fingerprint") != layout.fingerprint:
        return {"refused": "another cut, wire or version of the protocol: fingerprints differ"}
    if head["incarnation"] < newest:
        return {"refused": f"a newer process has the name {head['from']!r}", "superseded": newest}
    if head["do"] in OUTER_STEP_REQUESTS:
        return None
    if head["do"] == "exchange":
        segments = [head.get("segment")]
    elif isinstance(head.get("count"), int) and all(isinstance(head.get(key), list) for key in ("segments", "kept")):
        segments = head["segments"] + head["kept"]
    else:
        return {"refused": "a message that is not in this protocol"}
    for segment in segments:
        if not isinstance(segment, int) or not 0 <= segment < len(layout.segments):
            return {"refused": f"there is no segment {printable(segment)}"}
    return None
