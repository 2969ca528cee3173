"""Formats the results of `preflight --island` as a text table."""

from typing import Any

from crossover_jax._base.units import format_seconds
from crossover_jax.islands.trainer.planning.verdicts import ISLAND_PHASES
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import as_size
from crossover_jax.trainer.planning import table
from crossover_jax.trainer.reporting import report

PARTS = table.PARTS | {"outer state": "outer_state", "an island's messages and reference": "island"}


def as_table(findings: dict[str, Any]) -> str:
    """Format the results of `preflight --island` as a text table."""
    rows = table.layout_rows(findings, "one island", PARTS) | table.phase_rows(findings, ("step",))
    if "synchronization" in findings:
        rows |= _island_rows(findings)
    if "link" in findings:
        rows |= _link_rows(findings["link"])
    rows |= table.host_rows(findings)
    if by_phase := findings.get("host_bytes_by_phase"):
        sizes = [f"{phase.replace('_', ' ')} {size / GIB:.1f}" for phase, size in by_phase.items()]
        rows["the first host, in GiB"] = ", ".join(sizes)
    if "other_host_bytes" in findings:
        rows["each other host"] = f"about {as_size(findings['other_host_bytes'])}"
    return report.table(rows | table.checkpoint_rows(findings))


def _island_rows(findings: dict[str, Any]) -> dict[str, str]:
    """Format the table's rows on an island's memory for synchronizing, saving and ending."""
    stats = findings["synchronization"]
    largest = max(stats["programs"], key=stats["programs"].get)
    rows = {
        "synchronization: compiled in": f"{stats['compile_seconds']:.1f} s",
        "synchronization: temporaries": f"{as_size(stats['temporary_bytes_per_chip'])} per chip, for {largest}",
    }
    rows |= {f"{name}: in all": f"{as_size(findings[name]['total_bytes_per_chip'])} per chip" for name in ISLAND_PHASES}
    if findings["is_offloaded"]:
        rows["outer state"] = "in the hosts' memory, because the chips have no room for it: steps are slower"
    elif "outer_state_bytes_per_chip" in findings:
        rows["outer state"] = "on the chips"
    return rows


def _link_rows(link: dict[str, Any]) -> dict[str, str]:
    """Format the table's rows on the network link, synchronization period and time to join."""
    seconds, least = link["period_seconds"], link["least_period_steps"]
    if "period_steps" in link:
        period = f"{link['period_steps']:,.0f} steps or {format_seconds(seconds)}"
        if round(link["period_steps"]) > least:
            period += f"; a faster link would give {least} steps"
    else:
        period = f"{format_seconds(seconds)} or {least} steps, whichever is longer; see --step_time"
    join = f"{format_seconds(link['join_seconds'])} until the first step"
    if "outer_state_seconds" in link:
        join += f", then {format_seconds(link['outer_state_seconds'])} for φ and its momentum"
    rate, round_trip = 8e-6 * link["bytes_per_second"], 1e3 * link["round_trip_seconds"]
    return {
        "link": f"{rate:g} Mbit/s, round trips of {round_trip:g} ms, {link['islands']} islands",
        "link: period": f"at least {period}",
        "link: time to join": f"at least {join}",
    }
