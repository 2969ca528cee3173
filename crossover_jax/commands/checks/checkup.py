"""Runs checks one after another, and reports their results even if one raises an error or hangs."""

import faulthandler
import json
import os
import pathlib
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any

from crossover_jax.commands.checks import hosts, public_report, summary
from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome

FAILED = 1  # the exit code
GRACE_SECONDS = 10  # for printing, after a time-out


class Checkup:
    """A context manager that runs checks with a time-out and collects their results in `report`.

    `report` is written to the file `out` as JSON, and its public part to the file `markdown`. Each check, or each stage
    of one, may take `timeout` seconds. `has_peers` says whether other processes run the same checks.
    """

    def __init__(
        self,
        timeout: float,
        out: pathlib.Path | None,
        process: int = 0,
        *,
        has_peers: bool = False,
        markdown: pathlib.Path | None = None,
    ):
        self.report: dict[str, Any] = {"versions": {}, "checks": []}
        self.process = process
        self.has_peers = has_peers
        self._timeout = timeout
        self._out = out
        self._markdown = markdown
        self._terminal = sys.stdout  # saved, because a check may have redirected stdout when it times out
        self._name = ""
        self._began = time.perf_counter()
        self._timer: threading.Timer | None = None
        self._lock = threading.RLock()  # a check may return while its timer is printing

    def __enter__(self) -> "Checkup":
        return self

    def __exit__(self, *error: object) -> None:
        self._stop_timer()

    def run(self, name: str, check: Callable[[], Outcome], *, is_needed: bool = False) -> None:
        """Run one check, and record the worst outcome of all processes.

        An exception ends this process if it has peers, or if the check `is_needed` by later ones.
        """
        self._name, self._began = name, time.perf_counter()
        if self.process == 0:
            print(f"checking {name} ...", file=sys.stderr, flush=True)
        self.begin_stage("")
        try:
            outcome = check()
            if self.has_peers:
                outcome = _pick_worst([Outcome(*each) for each in hosts.from_each_process(outcome)])
        except Exception as error:
            traceback.print_exc()
            first_line = str(error).strip().partition("\n")[0][:300].rstrip(".")
            advice = "see the traceback, and the output of the other processes" if self.has_peers else REPORT_IT
            outcome = Outcome("FAILED", type(error).__name__, f"{first_line}: {advice}")
            if is_needed or self.has_peers:  # the peers wait in a collective that this process has left
                self._abort(outcome)
        self._record_outcome(outcome)

    def begin_stage(self, stage: str) -> None:
        """Restart the time-out for the next stage of a check, which a time-out's message will name."""
        self._stop_timer()
        self._timer = threading.Timer(self._timeout, self._time_out, [stage])
        self._timer.daemon = True
        self._timer.start()
        # As a fallback: native code that hangs while holding the GIL would block the timer's thread too.
        faulthandler.dump_traceback_later(self._timeout + GRACE_SECONDS, exit=True, file=2)

    def finish(self) -> int:
        """Print and write the report, if this is the first process. Returns the exit code."""
        self._stop_timer()
        if self.process == 0:
            self._print_report()
        else:
            print(f"process {self.process} is done; the first one tells.")
        return FAILED if summary.failed(self.report) else 0

    def _record_outcome(self, outcome: Outcome) -> None:
        """Add the current check's outcome and duration to the report, and print it."""
        seconds = round(time.perf_counter() - self._began, 1)
        with self._lock:
            self.report["checks"].append({"name": self._name, **outcome._asdict(), "seconds": seconds})
            if self.process == 0:
                print(f"{self._name}: {outcome.result}, {outcome.found}", file=self._terminal, flush=True)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            faulthandler.cancel_dump_traceback_later()

    def _time_out(self, stage: str) -> None:
        """Fail the current check because it took too long, and end the process."""
        found = f"no answer in {self._timeout:g} s" + (f", at {stage}" if stage else "")
        suspects = "a device or its driver hangs"
        if self.has_peers:
            suspects = "a process was not started, has stopped or cannot be reached, or a device hangs"
        self._abort(Outcome("FAILED", found, f"{found}: {suspects}. If they are only slow, raise `--timeout`"))

    def _abort(self, outcome: Outcome) -> None:
        """Record a failure, print the report, and end this process at once.

        A regular exit would wait for the devices and the other processes.
        """
        with self._lock:
            try:
                self._record_outcome(outcome)
                self._print_report()
            except OSError as error:
                print(error, file=sys.stderr, flush=True)
            os._exit(FAILED)

    def _print_report(self) -> None:
        """Print the report, and write the files that `--out` and `--report` name."""
        print(f"\n{summary.as_text(self.report)}", file=self._terminal, flush=True)
        if self._out is not None and self.process == 0:
            self._out.write_text(json.dumps(self.report, indent=1))
        if self._markdown is not None and self.process == 0:
            self._markdown.write_text(public_report.as_markdown(self.report), encoding="utf-8")


def _pick_worst(outcomes: list[Outcome]) -> Outcome:
    """Return the most severe of the processes' outcomes, and name the processes unless all share it."""
    for result in ("FAILED", "warning"):
        if processes := [i for i, outcome in enumerate(outcomes) if outcome.result == result]:
            worst = outcomes[processes[0]]
            if len(processes) == len(outcomes):
                return worst
            return worst._replace(cause=f"on process {', '.join(map(str, processes))}, {worst.cause}")
    return outcomes[0]
