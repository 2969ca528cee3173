"""The findings of a preflight, for people."""

from typing import Any

from crossover_jax.trainer.core.sent_bytes import described
from crossover_jax.trainer.hardware.memory import as_size
from crossover_jax.trainer.reporting import report

GPU_LINKS = {"ICI": "inside a host", "DCN": "between hosts"}


def as_table(findings: dict[str, Any]) -> str:
    """The findings as a readable table."""
    rows = _layout_rows(findings)
    if "attention" in findings:
        rows["attention"] = findings["attention"]
    if "loading" in findings:
        rows["loading: in all"] = f"{as_size(findings['loading']['total_bytes_per_chip'])} per chip"
    for name in ("exchange", "step"):
        if name in findings:
            program_rows = _rows(findings[name], findings["parameter_bytes_per_chip"], findings["platform"])
            rows |= {f"{name}: {key}": value for key, value in program_rows.items()}
    if "evaluation" in findings:
        rows["evaluation: compiled in"] = f"{findings['evaluation']['compile_seconds']:.1f} s"
        rows["evaluation: temporaries"] = f"{as_size(findings['evaluation']['temporary_bytes_per_chip'])} per chip"
        rows["evaluation: in all"] = f"{as_size(findings['evaluation']['total_bytes_per_chip'])} per chip"
    if "input" in findings:
        rows |= _input_rows(findings["input"])
    if sent := findings.get("sent"):
        rows["sent per worker"] = f"{as_size(sent['per_step'])} a step, {as_size(sent['per_evaluation'])} an evaluation"
        rows |= described(sent)
    rows["a host's memory"] = f"about {as_size(findings['host_bytes'])}; a save takes {as_size(findings['save_bytes'])}"
    rows["a checkpoint"] = as_size(findings["checkpoint_bytes"])
    return report.table(rows)


def _layout_rows(findings: dict[str, Any]) -> dict[str, str]:
    axes = " x ".join(f"{size} {name}" for name, size in findings["inside"].items()) or "1"
    workers = "1 worker" if findings["workers"] == 1 else f"{findings['workers']} workers"
    parts = {"parameters": "parameter", "frozen": "frozen", "optimizer": "optimizer", "batch": "batch"}
    parts["an island's messages and reference"] = "island"
    sizes = {label: findings.get(f"{key}_bytes_per_chip") for label, key in parts.items()}
    return {
        "devices": f"{findings['devices']}: {'one island' if findings['island'] else workers} of {axes}",
        "kind of device": findings["device_kind"],
        "layout": ", ".join(f"{key}={value}" for key, value in findings["layout"].items()),
        "memory per chip": as_size(findings["memory_bytes_per_chip"]),
        "one model": as_size(findings["model_bytes"]),
        "per chip": ", ".join(f"{label} {as_size(size)}" for label, size in sizes.items() if size is not None),
    }


def _input_rows(rates: dict[str, Any]) -> dict[str, str]:
    reason = "nothing is decoded"
    if rates["examples_per_core_second"] is not None:
        reason = f"one of this machine decodes {rates['examples_per_core_second']:.0f} JPEGs of 110 kB per second"
    return {
        "input: examples": f"{rates['examples_per_second']:.0f} per second and host of {rates['chips_per_host']} chips",
        "input: cores": f"at least {rates['cores']} per host; {reason}",
    }


def _rows(findings: dict[str, Any], part: int, platform: str) -> dict[str, str]:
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
            f"{overlap['share']:.0%} of the matrix operations run while a message is in flight; "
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
