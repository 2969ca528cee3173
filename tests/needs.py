"""What becomes of a test that lacks something which CI must have."""

import os

import pytest


def unavailable(reason):
    """Skip the test; in CI, where a green run must mean that it ran, fail it."""
    __tracebackhide__ = True
    if os.environ.get("CI", "").lower() not in ("", "0", "false"):
        pytest.fail(f"CI must run this test, but {reason}", pytrace=False)
    pytest.skip(reason)
