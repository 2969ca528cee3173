"""One view of all islands of a run."""

import json
import shutil
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeGuard

from crossover_jax.islands.clock import Clock
from crossover_jax.islands.heads import as_dict, short
from crossover_jax.islands.observe import look
from crossover_jax.islands.roster import Roster
from crossover_jax.islands.stream import Head
from crossover_jax.islands.transport import Tls
from crossover_jax.text import as_table

TIMEOUT = 5.0  # seconds that one island may take to answer
HEADER = ("island", "steps", "clock", "age", "participation", "delivered", "distance", "state from")


def ask(roster: Roster, tls: Tls | None) -> dict[str, Head]:
    """What each island says. Raises `ValueError` if the roster cannot be read."""
    try:
        return look(roster, tls=tls, timeout=TIMEOUT)
    except OSError as error:
        raise ValueError(f"the roster could not be read: {error}.") from error


def watch(show: Callable[[], str], every: float) -> str:
    """Fill the terminal with what `show` returns, every so many seconds, until Ctrl-C."""
    try:
        while True:
            try:
                text = show()
            except ValueError as error:
                text = str(error)
            width = shutil.get_terminal_size().columns
            print("\x1b[H\x1b[J" + "\n".join(line[:width] for line in text.splitlines()), flush=True)
            time.sleep(every)
    except KeyboardInterrupt:
        return ""


def overview(said: Mapping[str, Head]) -> dict[str, Any]:
    """What `look` has found, and what follows from it: participation, and examples delivered, in total and by island.

    `gone` has the islands of the clock that are no longer in the roster.

    >>> overview({"a": {"clock": {"a@1": 64.0, "b@1": 32.0}, "exchanged": 3, "due": 4}})["gone"]
    {'b': 32.0}
    """
    # NaN and the like are not JSON, so they become None.
    said = json.loads(json.dumps(said), parse_constant=lambda _: None)
    clock, delivered = Clock(), dict.fromkeys(said, 0.0)
    for head in said.values():
        clock.merge(as_dict(head.get("clock")))
    for life, count in clock.counts.items():
        name = life.rpartition("@")[0]
        delivered[name] = delivered.get(name, 0.0) + count
    for name, head in said.items():
        exchanged, due = (head.get(key) for key in ("exchanged", "due"))
        head["participation"] = None
        if _is_number(exchanged) and _is_number(due) and due > 0:
            head["participation"] = exchanged / due
        head["delivered"] = delivered[name]
    gone = {name: count for name, count in sorted(delivered.items()) if name not in said}
    return {"delivered": float(clock.total), "islands": said, "gone": gone}


def as_text(found: Mapping[str, Any]) -> str:
    """An `overview` as text."""
    islands, gone = found["islands"], found["gone"]
    answer = {name: head for name, head in islands.items() if "error" not in head}
    title = f"{len(answer)} of {len(islands)} islands in the roster answer; delivered in all: {found['delivered']:,.0f}"
    rows = [(short(name), *_row(head)) for name, head in islands.items()]
    rows += [(short(name), *_row({"delivered": count, "origin": "not in the roster"})) for name, count in gone.items()]
    lines = [f"{name} does not answer: {head['error']}" for name, head in islands.items() if "error" in head]
    for name, head in answer.items():
        lines += [f"{name}, exchange with {peer}: {why}" for peer, why in as_dict(head.get("errors")).items()]
        lines += [f"{name}, link to {peer}: {why}" for peer, why in as_dict(head.get("impaired")).items()]
        lines += [f"{name} has refused {why}" for why in as_dict(head.get("strangers")).values()]
    return "\n\n".join(
        [title, *([as_table(HEADER, rows)] if rows else []), *(["\n".join(map(short, lines))] if lines else [])]
    )


def _row(head: Head) -> tuple[str, ...]:
    """An island's row in the table. Values from other islands may have any type."""
    numbers = [("steps", ",.0f"), ("total", ",.0f"), ("age", ".1f"), ("participation", ".0%"), ("delivered", ",.0f")]
    shown = [f"{head.get(key):{form}}" if _is_number(head.get(key)) else "-" for key, form in numbers]
    shown[2] += " s" if shown[2] != "-" else ""
    distance = f"{head['distance']:.3g}" if _is_number(head.get("distance")) else "-"
    return *shown, distance, short(head.get("origin") or "-")


def _is_number(value: Any) -> TypeGuard[float]:
    return isinstance(value, int | float) and abs(value) < 1e18
