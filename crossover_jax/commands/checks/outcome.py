"""Defines the result of one of `doctor`'s checks."""

from typing import Literal, NamedTuple

REPORT_IT = "do not train here, and put this output into a bug report"


class Outcome(NamedTuple):
    result: Literal["ok", "skipped", "warning", "FAILED"]
    found: str  # a summary of a few words, for the report's table
    cause: str = ""  # the reason for a warning or a failure, and what to do about it
