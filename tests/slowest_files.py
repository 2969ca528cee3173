"""`pytest --slowest-files=N` names the files whose tests and fixtures took longest: those to shrink first."""

import collections

import pytest


def pytest_addoption(parser):
    parser.addoption("--slowest-files", type=int, default=0, metavar="N", help="show the N files that took longest")


def sum_durations(terminalreporter):
    """Return the seconds of each case, with those of the fixtures that it made."""
    seconds = collections.Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid] += report.duration
    return seconds


def pytest_terminal_summary(terminalreporter, config):
    seconds = collections.Counter()
    for case, duration in sum_durations(terminalreporter).items():
        seconds[case.partition("::")[0]] += duration
    if slowest := seconds.most_common(config.getoption("slowest_files")):
        terminalreporter.section(f"slowest files, of {seconds.total():.0f} s in all")
        for path, duration in slowest:
            terminalreporter.write_line(f"{duration:5.0f} s  {path}")
