"""Formats the results of `preflight` as a text table."""

from collections.abc import Mapping, Sequence
from typing import Any

from crossover_jax._base.units import format_seconds
from crossover_jax.trainer.core.sent_bytes import format_sent_bytes
from crossover_jax.trainer.hardware.memory import as_size
from crossover_jax.trainer.reporting import report

GPU_LINKS = {"ICI": "inside a host", "DCN": "between hosts"}
PARTS = {"parameters": "parameter", "frozen": "frozen", "optimizer": "optimizer", "batch": "batch"}  # label: key


def as_table(findings: dict[str, Any]) -> str:
    """Format the results of `preflight` as a text table."""
    workers = "1 worker" if findings["workers"] == 1 else f"{findings['workers']} workers"
    rows = layout_rows(findings, workers) | phase_rows(findings, ("exchange", "step"))
    return report.table(rows | host_rows(findings) | checkpoint_rows(findings))


def phase_rows(findings: dict[str, Any], programs: Sequence[str]) -> dict[str, str]:
    """Format the table's rows on loading, on these compiled `programs` and on the evaluation."""
    rows = {}
    if "attention" in findings:
        rows["attention"] = findings["attention"]
    if "loading" in findings:
        rows["loading: in all"] = f"{as_size(findings['loading']['total_bytes_per_chip'])} per chip"
    for name in programs:
        if name in findings:
            program_rows = _program_rows(findings[name], findings["parameter_bytes_per_chip"], findings["platform"])
            rows |= {f"{name}: {key}": value for key, value in program_rows.items()}
    if "evaluation" in findings:
        rows["evaluation: compiled in"] = f"{findings['evaluation']['compile_seconds']:.1f} s"
        rows["evaluation: temporaries"] = f"{as_size(findings['evaluation']['temporary_bytes_per_chip'])} per chip"
        rows["evaluation: in all"] = f"{as_size(findings['evaluation']['total_bytes_per_chip'])} per chip"
    return rows


def host_rows(findings: dict[str, Any]) -> dict[str, str]:
    """Format the table's rows on what a host reads, sends and holds."""
    rows = {}
    if "input" in findings:
        rows |= _input_rows(findings["input"])
    if sent := findings.get("sent"):
        rows["sent per worker"] = f"{as_size(sent['per_step'])} a step, {as_size(sent['per_evaluation'])} an evaluation"
        rows |= format_sent_bytes(sent)
    rows["a host's memory"] = f"about {as_size(findings['host_bytes'])}; a save takes {as_size(findings['save_bytes'])}"
    return rows


def checkpoint_rows(findings: dict[str, Any]) -> dict[str, str]:
    """Format the table's rows on a checkpoint's size and time."""
    rows = {"a checkpoint": as_size(findings["checkpoint_bytes"])}
    if "single_replica_bytes" in findings:
        size = as_size(findings["single_replica_bytes"])
        rows["a checkpoint"] += f"; {size} with --config.checkpoint.single_replica=True"
    if "replica_bytes_per_chip" in findings:
        size = as_size(findings["replica_bytes_per_chip"])
        rows["a checkpoint"] += f"; while it is saved, {size} per chip beside the state"
    if findings.get("save_seconds"):
        rate = findings["checkpoint_bytes"] / findings["save_seconds"]
        rows["time to save"] = f"{format_seconds(findings['save_seconds'])}, if storage takes {rate / 1e6:,.0f} MB/s"
    return rows


def layout_rows(findings: dict[str, Any], workers: str, parts: Mapping[str, str] = PARTS) -> dict[str, str]:
    """Format the table's rows on devices, sharding and the size per chip of the state's `parts`."""
    axes = " x ".join(f"{size} {name}" for name, size in findings["inside"].items()) or "1"
    sizes = {label: findings.get(f"{key}_bytes_per_chip") for label, key in parts.items()}
    return {
        "devices": f"{findings['devices']}: {workers} of {axes}",
        "kind of device": findings["device_kind"],
        "layout": ", ".join(f"{key}={value}" for key, value in findings["layout"].items()),
        "memory per chip": as_size(findings["memory_bytes_per_chip"]),
        "one model": as_size(findings["model_bytes"]),
        "per chip": ", ".join(f"{label} {as_size(size)}" for label, size in sizes.items() if size is not None),
    }


def _input_rows(rates: dict[str, Any]) -> dict[str, str]:
    """Format the table's rows on the throughput and CPU cores that the input pipeline needs."""
    reason = "nothing is decoded"
    if rates["examples_per_core_second"] is not None:
        reason = f"one of this machine decodes {rates['examples_per_core_second']:.0f} JPEGs of 110 kB per second"
    return {
        "input: examples": f"{rates['examples_per_second']:.0f} per second and host of {rates['chips_per_host']} chips",
        "input: cores": f"at least {rates['cores']} per host; {reason}",
    }


def _program_rows(findings: dict[str, Any], part: int, platform: str) -> dict[str, str]:
    """Format the table's rows on one compiled program's memory, FLOPs and collectives.

    `part` is the size in bytes of one chip's shard of the parameters.
    """
    temporary = findings["temporary_bytes_per_chip"]
    rows = {
        "compiled in": f"{findings['compile_seconds']:.1f} s, after {findings['trace_seconds']:.1f} s of tracing",
        "temporaries": f"{as_size(temporary)} per chip, {temporary / part:.2f} of its parameters",
        "peak": f"{as_size(findings['peak_bytes_per_chip'])} per chip",
        "in all": f"{as_size(findings['total_bytes_per_chip'])} per chip",
        "matrix operations": f"{findings['operations_per_chip']:.4g} per chip",
    }
    if findings["collectives"] is None:
        return rows | {"collectives": "unknown: this jaxlib cannot read what libtpu compiled, a newer one can"}
    if findings["in_flight_bytes_per_chip"] is not None:
        rows["in flight across a loop"] = f"{as_size(findings['in_flight_bytes_per_chip'])} per chip"
    if overlap := findings["overlap"]:
        rows["overlap"] = (
            f"{overlap['byte_share']:.0%} of the bytes between workers travel beside the matrix operations; "
            f"{overlap['dependent']} of {overlap['messages']} messages wait for the gradient"
        )
    rows["conditionals"] = str(findings["conditionals"])
    if findings["conditionals"]:
        rows["conditionals"] += "; the bytes below count all their branches"
    for row in findings["collectives"]:
        link = GPU_LINKS[row["link"]] if platform == "gpu" else row["link"]
        name = f"{row['operation']} over {', '.join(row['axes'])}, {link}"
        rows[name] = (
            f"{row['count']}: {as_size(row['bytes_per_chip'])} per chip, "
            f"{as_size(row['bytes_per_worker'])} leave a worker"
        )
    return rows
