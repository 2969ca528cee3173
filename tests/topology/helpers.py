"""What the tests of pools share."""

import contextlib

import jaxtyping


@contextlib.contextmanager
def shapes_unchecked():
    """For a test that draws thousands of rounds of one shape, where checking it takes half of the time."""
    before = jaxtyping.config.jaxtyping_disable
    jaxtyping.config.update("jaxtyping_disable", True)
    try:
        yield
    finally:
        jaxtyping.config.update("jaxtyping_disable", before)
