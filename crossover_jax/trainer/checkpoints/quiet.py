"""Keeps orbax from printing pages about an error that the trainer reports in one sentence."""

import functools
import logging
import os
import sys
import warnings

import absl.logging


@functools.cache
def quieten() -> None:
    """For one failed read or write, orbax and its threads print ten pages; `NotSaved` and `Damaged` summarise them."""
    absl.logging.get_absl_handler().addFilter(lambda record: f"{os.sep}orbax{os.sep}" not in record.pathname)
    for name in ("asyncio", "concurrent.futures"):
        logging.getLogger(name).addFilter(_is_not_about_orbax)  # an island's network logs there too
    warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
    before = sys.unraisablehook

    def hook(unraisable):
        code = getattr(unraisable.object, "cr_code", None)  # of a coroutine: another read or write that was abandoned
        is_orbax = code is not None and f"{os.sep}orbax{os.sep}" in code.co_filename
        if not is_orbax and str(unraisable.exc_value) != "Event loop is closed":
            before(unraisable)

    sys.unraisablehook = hook


def _is_not_about_orbax(record: logging.LogRecord) -> bool:
    text = logging.Formatter().format(record)
    return not any(sign in text for sign in (f"{os.sep}orbax{os.sep}", "tensorstore", "Event loop is closed"))
