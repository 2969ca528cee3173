"""The settings of a `Member`, from the variables that `crossover-jax launch` or a cluster's job sets."""

from collections.abc import Callable, Mapping
from typing import Any

from crossover_jax.islands.network.roster import roster_of
from crossover_jax.islands.network.transport import Tls
from crossover_jax.islands.outer.settings import Diloco

PREFIX = "CJ_ISLAND_"
REQUIRED = ("ROSTER", "INDEX", "COUNT")
SWITCH = {"0": False, "1": True}.__getitem__, "0 or 1"
# For each variable: the argument that it sets, its parser, and the valid values for the error message.
VARIABLES: dict[str, tuple[str, Callable[[str], Any], str]] = {
    "ROSTER": ("roster", str, ""),
    "INDEX": ("index", int, "an integer"),
    "COUNT": ("num_islands", int, "an integer"),
    "NAME": ("name", str, ""),
    "KEYS": ("keys", str, ""),
    "PLAIN_TEXT": ("plain_text", *SWITCH),
    "ALGORITHM": ("algorithm", {"gossip": None, "diloco": Diloco()}.__getitem__, "gossip or diloco"),
    "IID": ("is_iid", *SWITCH),
    "BIND": ("bind", lambda text: None if text == "none" else text, ""),
    "ADVERTISE": ("advertise", str, ""),
    "FOUND": ("found", *SWITCH),
    "WAIT": ("wait", float, "a number of seconds"),
    "PATIENCE": ("patience", float, "a number of seconds"),
}


def parse_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    """Read the arguments of `Member` from environment variables. An empty one counts as unset. Raises `ValueError`."""
    given = {key.removeprefix(PREFIX): text for key, text in environment.items() if key.startswith(PREFIX) and text}
    if missing := [PREFIX + key for key in REQUIRED if key not in given]:
        raise ValueError(
            f"the environment must have {', '.join(missing)}: set each island's, or start this program by "
            "`crossover-jax launch --islands 2 -- COMMAND`."
        )
    arguments = dict(_parse_variable(key, text) for key, text in given.items())
    arguments["roster"] = roster_of(arguments["roster"])
    name = arguments.setdefault("name", f"island-{arguments['index']}")
    keys, is_plain_text = arguments.pop("keys", None), arguments.pop("plain_text", False)
    if is_plain_text == (keys is not None):
        raise ValueError(
            f"the environment must have either {PREFIX}KEYS, a folder of `crossover-jax islands keys`, or "
            f"{PREFIX}PLAIN_TEXT=1 for no encryption, got {'both' if is_plain_text else 'neither'}."
        )
    return arguments | {"tls": None if keys is None else Tls.of(keys, name)}


def _parse_variable(key: str, text: str) -> tuple[str, Any]:
    """Return the name and the value of the argument that one environment variable sets."""
    if key not in VARIABLES:
        raise ValueError(
            f"a variable must end in one of {', '.join(VARIABLES)}, got {PREFIX}{key}: correct or unset it."
        )
    name, read, requirement = VARIABLES[key]
    try:
        return name, read(text)
    except (KeyError, ValueError):
        raise ValueError(f"{PREFIX}{key} must be {requirement}, got {text!r}.") from None
