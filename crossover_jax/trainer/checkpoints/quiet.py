"""Keeps orbax from printing pages about an error that the trainer reports in one sentence."""

import functools
import logging
import os
import sys
from collections.abc import Callable

import absl.logging

from crossover_jax.trainer.processes import changes


@functools.cache
def silence_orbax() -> None:
    """Suppress the pages that orbax logs for a failed read or write, which `NotSaved` and `Damaged` summarize."""
    changes.undo_later(silence_orbax.cache_clear)
    _add_filter(absl.logging.get_absl_handler(), lambda record: f"{os.sep}orbax{os.sep}" not in record.pathname)
    for name in ("asyncio", "concurrent.futures"):
        _add_filter(logging.getLogger(name), _is_not_about_orbax)  # other users of asyncio log there too
    changes.ignore_warnings("coroutine .* was never awaited", RuntimeWarning)
    previous_hook = sys.unraisablehook

    def ignore_orbax_errors(unraisable):
        code = getattr(unraisable.object, "cr_code", None)  # of a coroutine: another read or write that was abandoned
        is_orbax = code is not None and f"{os.sep}orbax{os.sep}" in code.co_filename
        if not is_orbax and str(unraisable.exc_value) != "Event loop is closed":
            previous_hook(unraisable)

    changes.set_attribute(sys, "unraisablehook", ignore_orbax_errors)


def _add_filter(owner: logging.Filterer, keeps: Callable[[logging.LogRecord], bool]) -> None:
    """Add a logging filter until the trainer returns to its caller."""
    if keeps not in owner.filters:
        owner.addFilter(keeps)
        changes.undo_later(owner.removeFilter, keeps)


def _is_not_about_orbax(record: logging.LogRecord) -> bool:
    text = logging.Formatter().format(record)
    return not any(sign in text for sign in (f"{os.sep}orbax{os.sep}", "tensorstore", "Event loop is closed"))
