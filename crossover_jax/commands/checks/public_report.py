"""Formats the report of `doctor --report`, which users post in public.

It is built only from what cannot name a host, an address or a path. So it leaves out the causes of failures, which
quote exceptions, and of the environment it keeps only numbers, switches and the names of flags.
"""

import re

from crossover_jax.commands.checks import machine, summary
from crossover_jax.commands.device_checks import Report

HARMLESS_VALUE = re.compile(r"-?\d+(\.\d+)?[a-z]?|true|false|((cpu|cuda|gpu|rocm|tpu),?)+", re.IGNORECASE)
LEFT_OUT = "(left out)"


def as_markdown(report: Report) -> str:
    """Format the versions, the results of the checks and the measurements, also if a failure has cut them short."""
    versions = [(name, _censor(name, value)) for name, value in report["versions"].items()]
    checks = [(check["name"], check["result"], check["found"]) for check in report["checks"]]
    parts = [
        "### crossover-jax doctor",
        summary.format_table(("software", "version"), versions),
        summary.format_table(("check", "result", "found"), checks),
    ]
    if link := report.get("link"):
        parts.append(
            f"{len(report['workers'])} workers on {len(set(report['hosts']))} host(s). A worker's link has "
            f"{8e-9 * link['rate']:.3g} Gbit/s and a latency of {1e3 * link['latency']:.3g} ms."
        )
    if report.get("steps"):
        parts.append(summary.format_steps(report))
    if verdict := report.get("verdict"):
        parts.append(f"Verdict: {summary.HEADLINES[verdict['overlap']]}. {verdict['reason']}")
    return "\n\n".join(parts) + "\n"


def _censor(name: str, value: str) -> str:
    """Replace whatever may be private in an entry of `machine.versions`.

    >>> _censor("XLA_FLAGS", "--xla_dump_to=/home/me/my dumps --xla_gpu_autotune_level=0")
    '--xla_dump_to=(left out) (left out) --xla_gpu_autotune_level=0'
    """
    if name in machine.VARIABLES:
        return " ".join(map(_censor_word, value.split()))
    if name == "NVIDIA driver" and not re.fullmatch(r"[\d.]+", value):  # an error message
        return "does not answer"
    return re.sub(r"\S*/\S*", LEFT_OUT, value)  # a runtime may say where it was built


def _censor_word(word: str) -> str:
    """Keep the name of a flag, and its value or a plain word only if that is a number, a switch or a platform."""
    flag = re.match(r"(--\w+(=|$))?", word)
    assert flag is not None
    value = word[flag.end() :]
    return word if not value or HARMLESS_VALUE.fullmatch(value) else flag[0] + LEFT_OUT
