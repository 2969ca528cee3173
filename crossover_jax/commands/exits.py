"""Ends a command's process without Python's shutdown, which crashes while another thread is inside XLA."""

import contextlib
import logging
import os
import sys
from typing import NoReturn

PREEMPTED = 75  # exit code, EX_TEMPFAIL: start the same command again


class ExitAtOnce(SystemExit):
    """Asks the program's entry point for `exit_at_once`. A caller in Python sees an ordinary `SystemExit`."""


def exit_at_once(code: int) -> NoReturn:
    """Flush the output and the logs, and end the process."""
    with contextlib.suppress(OSError, RuntimeError):  # a closed pipe, or a write that a signal has interrupted
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)
