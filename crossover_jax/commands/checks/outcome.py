"""Defines the result of one of `doctor`'s checks."""

from typing import Literal, NamedTuple

REPORT_IT = "do not train here, and put this output into a bug report"


class Outcome(NamedTuple):
    result: Literal["ok", "skipped", "warning", "FAILED"]
    found: str  # a few words for the table
    cause: str = ""  # of a warning or a failure, with what to do
