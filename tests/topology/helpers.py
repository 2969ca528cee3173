"""What the tests of pools share."""

import contextlib

import jaxtyping


@contextlib.contextmanager
def disable_shape_checks():
    """Turn off jaxtyping's checks, which take half the time of a test that draws thousands of rounds."""
    before = jaxtyping.config.jaxtyping_disable
    jaxtyping.config.update("jaxtyping_disable", True)
    try:
        yield
    finally:
        jaxtyping.config.update("jaxtyping_disable", before)
