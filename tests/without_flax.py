"""A plugin for `make test-newest`: flax lags behind JAX and is not installed there, so what imports it is skipped."""

import pytest

MISSING = "ModuleNotFoundError: No module named 'flax'"


def skip_if_flax_is_missing(report):
    if report.failed and MISSING in str(report.longrepr):
        path = report.nodeid.partition("::")[0]
        report.outcome = "skipped"
        report.longrepr = (path, 0, f"{path} needs flax, which cannot be imported with the newest JAX")
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return skip_if_flax_is_missing((yield))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return skip_if_flax_is_missing((yield))
