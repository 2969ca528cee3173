"""Before the first step, compares what must be equal on all processes. Either all of them continue, or none does."""

import contextlib
import hashlib
import json
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from crossover_jax.trainer.processes.arrays import fetch
from crossover_jax.trainer.processes.identity import digest

SUMMARY_BYTES = 16  # per process: the length of its report, and a digest
LONGEST_WAIT_SECONDS = 86_400  # for a process that is alive but late; JAX's heartbeats find a dead one


class Disagreement(Exception):
    """The processes of a run were started with different settings, or one of them failed before the first step."""


@contextlib.contextmanager
def agreement() -> Iterator[dict[str, Any]]:
    """Yield a dict for settings, and check at the end of the block that they are equal on all processes.

    The block fills the dict with named values and prepares the run. An exception in it ends all processes. Code in the
    block must not wait for another process, because a process that fails skips ahead to the all-gather at the end of
    the block. Raises `Disagreement`, naming each field that differs, with its value on each process.
    """
    fields: dict[str, Any] = {}
    try:
        yield fields
    except Exception as error:
        _gather({"error": f"{type(error).__name__}: {error}"})
        raise
    if jax.process_count() > 1 and (message := describe_disagreement(_gather(fields))):
        raise Disagreement(message)


def gather_errors(error: Exception | None) -> str:
    """Gather the errors of all processes into one message, which is the same on all, and empty if there are none."""
    fields = {} if error is None else {"error": f"{type(error).__name__}: {error}"}
    reports = _gather(fields)
    return "; ".join(
        report["error"] if len(reports) == 1 else f"process {i}: {report['error']}"
        for i, report in enumerate(reports)
        if "error" in report
    )


def any_process(flag: bool, *, after: Any = None) -> bool:
    """Whether `flag` is true on any process. All processes must call this.

    With several processes, this first waits until the arrays in `after` are ready. On CPUs, the collectives of two
    concurrent programs could otherwise get mixed up.
    """
    if jax.process_count() == 1:
        return flag
    jax.block_until_ready(after)
    return bool(fetch(np.array([flag])).any())


def barrier() -> None:
    """Wait until all processes have come here."""
    _wait_at_coordinator()
    any_process(False)


def _wait_at_coordinator() -> None:
    """Wait for the other processes through JAX's coordinator, so that no collective waits for a slow download.

    A collective would time out: several TPU slices abort after five minutes.
    """
    if jax.process_count() > 1 and jax.distributed.is_initialized():
        from orbax.checkpoint import multihost  # slow to import; JAX itself has no public name for this barrier

        multihost.get_barrier_sync_fn()(key="crossover_jax", timeout_ms=1000 * LONGEST_WAIT_SECONDS)


def describe_disagreement(reports: Sequence[dict[str, str]]) -> str:
    """Describe which processes failed to start, or which of their settings differ. Return "" if all is well.

    >>> describe_disagreement([{"seed": "0"}, {"seed": "0"}, {"seed": "1"}])
    'the processes must be started alike: seed is 0 on processes 0, 1 and 1 on process 2.'
    >>> describe_disagreement([{"seed": "0"}, {"error": "DataMissing: no fashion_mnist"}])
    'process 1 could not start: DataMissing: no fashion_mnist'
    """
    failed = [
        f"process {i} could not start: {report['error']}" for i, report in enumerate(reports) if "error" in report
    ]
    if failed:
        return "; ".join(failed)
    differences = []
    for name in dict.fromkeys(name for report in reports for name in report):
        values = [report.get(name, "absent") for report in reports]
        if len(set(values)) > 1:
            holders = {value: [i for i, v in enumerate(values) if v == value] for value in dict.fromkeys(values)}
            differences.append(
                f"{name} is " + " and ".join(f"{v} on {_format_process_indices(i)}" for v, i in holders.items())
            )
    return f"the processes must be started alike: {'; '.join(differences)}." if differences else ""


def _format_process_indices(indices: list[int]) -> str:
    return (
        f"process{'es' * (len(indices) > 1)} " + ", ".join(map(str, indices[:8])) + (", …" if len(indices) > 8 else "")
    )


def _gather(fields: dict[str, Any]) -> list[dict[str, str]]:
    """All-gather each process's fields (its "report"), with long values abbreviated.

    The processes first compare hashes, and send the full reports only if these differ.
    """
    if jax.process_count() == 1:
        return [fields]
    _wait_at_coordinator()
    short = {name: _abbreviate(str(value), name) for name, value in fields.items()}
    encoded = json.dumps(short).encode()
    summary = (len(encoded).to_bytes(4) + hashlib.sha256(encoded).digest())[:SUMMARY_BYTES]
    summaries = set(_all_gather_bytes(summary))
    if len(summaries) == 1:
        return [short] * jax.process_count()
    longest = max(int.from_bytes(each[:4]) for each in summaries)
    return [json.loads(report) for report in _all_gather_bytes(encoded.ljust(longest))]


def _all_gather_bytes(data: bytes) -> list[bytes]:
    """Gather a byte string from every process. All must send the same number of bytes."""
    return [bytes(row) for row in fetch(np.frombuffer(data, np.uint8)).reshape(-1, len(data))]


def _abbreviate(value: str, name: str) -> str:
    """Truncate a long error, or replace a long value by its beginning and a hash."""
    if name == "error":
        return value[:4000]
    return value if len(value) <= 64 else f"{value[:32]}… ({digest(value.encode())})"
