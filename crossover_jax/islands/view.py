"""The status of all islands of a run, as JSON and as tables for the terminal."""

import json
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeGuard

from crossover_jax._base.text_tables import as_table
from crossover_jax.islands.membership.census import is_census_row
from crossover_jax.islands.network.roster import Roster
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.network.transport import Tls
from crossover_jax.islands.observe import look
from crossover_jax.islands.outer.rounds import MISSED, REFUSED
from crossover_jax.islands.outer.updates import FETCHED
from crossover_jax.islands.protocol.clock import Clock
from crossover_jax.islands.protocol.heads import as_dict, is_island, printable

TIMEOUT = 5.0  # seconds that one island may take to answer
HEADER = ("island", "steps", "clock", "age", "participation", "delivered", "distance", "state from")
# The columns of the table of sites (islands with their own data), and their number formats.
SITES = {"examples": ",.0f", "share": ".1%", "actual_share": ".1%", "goodput": ".0%", "epochs": ".2f"}
# DiLoCo's fault counters, and their captions. φ is the global parameters, and a change is a pseudo-gradient.
EVENTS = {
    "missing_parts": "parts of φ that it lacks",
    FETCHED: "parts fetched",
    "resets": "own changes refused",
    REFUSED: "changes that it refused",
    MISSED: "changes that missed its deadline",
}


def ask(roster: Roster, tls: Tls | None) -> dict[str, Head]:
    """Fetch the status of each island. Raises `ValueError` if the roster cannot be read."""
    try:
        return look(roster, tls=tls, timeout=TIMEOUT)
    except OSError as error:
        raise ValueError(f"the roster could not be read: {error}.") from error


def watch(show: Callable[[], str], every: float) -> str:
    """Redraw the terminal with the text from `show`, at intervals of `every` seconds, until Ctrl-C."""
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


def overview(reported: Mapping[str, Head]) -> dict[str, Any]:
    """Combine the islands' statuses, and add participation and sample counts, in total and by island.

    `gone` has the sample counts of islands that have trained but left the roster. `callers` has those of islands that
    only dial out.

    >>> overview({"a": {"clock": {"a@1": 64.0, "b@1": 32.0}, "exchanged": 3, "due": 4}})["gone"]
    {'b': 32.0}
    """
    # NaN and the like are not JSON, so they become None.
    reported = json.loads(json.dumps(reported), parse_constant=lambda _: None)
    clock, delivered = Clock(), dict.fromkeys(reported, 0.0)
    for head in reported.values():
        clock.merge(as_dict(head.get("clock")))
    for life, count in clock.counts.items():
        name = life.rpartition("@")[0]
        delivered[name] = delivered.get(name, 0.0) + count
    for name, head in reported.items():
        exchanged, due = (head.get(key) for key in ("exchanged", "due"))
        head["participation"] = None
        if _is_number(exchanged) and _is_number(due) and due > 0:
            head["participation"] = exchanged / due
        head["delivered"] = delivered[name]
    callers = {name: delivered.get(name, 0.0) for name in sorted(_callers(reported)) if name not in reported}
    gone = {name: count for name, count in sorted(delivered.items()) if name not in reported and name not in callers}
    return {
        "delivered": float(clock.total),
        "islands": reported,
        "callers": callers,
        "gone": gone,
        "sites": _collect_site_metrics(reported),
    }


def _collect_site_metrics(reported: Mapping[str, Head]) -> dict[str, Head]:
    """Return the metrics that each island reports; for a silent one, those that its peers have last heard."""
    sites = {}
    for head in reported.values():
        for name, row in as_dict(head.get("census")).items():
            if is_island(name) and is_census_row(row):
                sites[name] = row[3]  # the metrics; see `Census.table`
    sites |= {name: head["figures"] for name, head in reported.items() if as_dict(head.get("figures"))}
    return dict(sorted(sites.items()))


def _callers(reported: Mapping[str, Head]) -> set[str]:
    """Return the islands that only dial out: the peers of which some island has no address."""
    callers = set()
    for head in reported.values():
        if isinstance(head.get("members"), list) and isinstance(head.get("addresses"), dict):
            callers |= {name for name in head["members"] if is_island(name) and name not in head["addresses"]}
    return callers


def as_text(found: Mapping[str, Any]) -> str:
    """Format an `overview` as tables, followed by lines about links and errors."""
    islands, gone = found["islands"], found["gone"]
    answering = {name: head for name, head in islands.items() if "error" not in head}
    title = (
        f"{len(answering)} of {len(islands)} islands in the roster answer; delivered in all: {found['delivered']:,.0f}"
    )
    rows = [(printable(name), *_format_row(head)) for name, head in islands.items()]
    for origin, counts in (("only dials out", found["callers"]), ("not in the roster", gone)):
        rows += [
            (printable(name), *_format_row({"delivered": count, "origin": origin})) for name, count in counts.items()
        ]
    lines = [f"{name} does not answer: {head['error']}" for name, head in islands.items() if "error" in head]
    for name, head in answering.items():
        # Only a DiLoCo island reports a period.
        lines += _format_outer_steps(name, head) if "period" in head else []
        lines += [
            _format_link(name, peer, head) for peer, rate in as_dict(head.get("rates")).items() if _is_number(rate)
        ]
        lines += [f"{name}, exchange with {peer}: {why}" for peer, why in as_dict(head.get("errors")).items()]
        lines += [f"{name}, link to {peer}: {why}" for peer, why in as_dict(head.get("impaired")).items()]
        lines += [f"{name} has refused {why}" for why in as_dict(head.get("strangers")).values()]
    tables = [as_table(header, body) for header, body in ((HEADER, rows), _site_table(found.get("sites", {}))) if body]
    return "\n\n".join([title, *tables, *(["\n".join(map(printable, lines))] if lines else [])])


def _site_table(sites: Mapping[str, Head]) -> tuple[tuple[str, ...], Sequence[tuple[str, ...]]]:
    """Return header and rows of the table of the sites' data. Only DiLoCo measures actual share and goodput."""
    is_measured = any("goodput" in site for site in sites.values())
    columns = {key: form for key, form in SITES.items() if is_measured or key not in ("actual_share", "goodput")}
    rows = [
        (printable(name), *(_format_field(site, *column) for column in columns.items())) for name, site in sites.items()
    ]
    return ("site", *(key.replace("_", " ") for key in columns)), rows


def _format_outer_steps(name: str, head: Head) -> list[str]:
    """Describe an island's DiLoCo period, goodput and faults in one or two lines."""
    goodput = (
        f"; the model holds {_format_field(head, 'goodput', '.0%')} of them" if head.get("goodput") is not None else ""
    )
    counters = head | as_dict(head.get("counts"))
    events = [f"{what} {_format_field(counters, key, ',.0f')}" for key, what in EVENTS.items() if counters.get(key)]
    pace = f"{name} takes an outer step every {_format_field(head, 'period', ',.0f')} of its steps{goodput}"
    return [pace, f"{name}: {', '.join(events)}"] if events else [pace]


def _format_link(name: str, peer: str, head: Head) -> str:
    """Describe the bandwidth and the round-trip time of a link in one line."""
    achieved = _format_field(head.get("achieved_rates"), peer, ",.1f")
    rate = _format_field(head.get("rates"), peer, ",.1f")
    round_trip = _format_field(head.get("round_trips"), peer, ",.0f", unit=1e-3)
    return f"{name} to {peer}: {achieved} Mbit/s achieved, {rate} while sending, round trip {round_trip} ms"


def _format_field(reported: Any, key: str, form: str, unit: float = 1.0) -> str:
    """Format a number in a peer's dict, or return "-" if there is none."""
    value = as_dict(reported).get(key)
    return f"{value / unit:{form}}" if _is_number(value) else "-"


def _format_row(head: Head) -> tuple[str, ...]:
    """Format an island's row of the status table. Values from other islands may have any type."""
    numbers = [("steps", ",.0f"), ("total", ",.0f"), ("age", ".1f"), ("participation", ".0%"), ("delivered", ",.0f")]
    shown = [f"{head.get(key):{form}}" if _is_number(head.get(key)) else "-" for key, form in numbers]
    shown[2] += " s" if shown[2] != "-" else ""  # the age
    distance = f"{head['distance']:.3g}" if _is_number(head.get("distance")) else "-"
    return *shown, distance, printable(head.get("origin") or "-")


def _is_number(value: Any) -> TypeGuard[float]:
    return isinstance(value, int | float) and abs(value) < 1e18
