"""The output of a process: its own log file and, for the first process, the terminal."""

import contextlib
import contextvars
import logging
import os
import pathlib
import socket
import sys
from collections.abc import Iterator
from typing import TextIO

import jax

from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.quoting import for_terminal

_is_silent = contextvars.ContextVar("is_silent", default=False)
LOG = logging.getLogger("crossover_jax.trainer")
LOG.setLevel(logging.INFO)
LOG.addHandler(logging.NullHandler())  # without any, logging would print errors by itself
LOG.propagate = False  # `say` prints the messages for the terminal


class _RunLog(logging.FileHandler):
    """The handler of a run's log file. Its type tells it from the handlers of the calling program."""


def is_first() -> bool:
    """Whether this is process 0, which prints and writes for all."""
    return jax.process_index() == 0


def log_name() -> str:
    """Return the path of this process's log file, relative to the run's folder."""
    return f"logs/process-{jax.process_index()}.log"


def log_to(workdir: pathlib.Path) -> None:
    """Send the output of `say` and of libraries' loggers to `workdir/logs/process-<index>.log` from now on.

    With many processes, the file also receives the output of native code, such as Gloo's messages about connections.
    Processes other than the first also send their standard output there.
    """
    path = workdir / log_name()
    path.parent.mkdir(parents=True, exist_ok=True)
    handler = _RunLog(path)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    changes.set_attribute(logging, "raiseExceptions", False)  # a full disk would print a traceback for every line
    close_log()
    for logger in (LOG, logging.getLogger()):
        logger.addHandler(handler)
    if jax.process_count() > 1:
        sys.stdout.flush()
        # Keep a handle on the terminal, and redirect stdout's file descriptor, which native code uses, to the log.
        terminal = os.fdopen(os.dup(sys.stdout.fileno()), "w", buffering=1)
        changes.undo_later(_restore_output, sys.stdout, terminal)
        with open(path, "a") as log:
            os.dup2(log.fileno(), sys.stdout.fileno())
        if is_first():
            sys.stdout = terminal
        else:
            sys.stdout.reconfigure(line_buffering=True)  # pyrefly: ignore  # otherwise SIGKILL would lose buffered text
    # Log the host's name, because on TPUs the process index need not match the host's number.
    who = f"process {jax.process_index()} of {jax.process_count()}"
    say(f"{who}, {jax.local_device_count()} devices, on {socket.gethostname()}", shown=False)


def _restore_output(stdout: TextIO, terminal: TextIO) -> None:
    """Undo the redirection of standard output to the log file."""
    with contextlib.suppress(OSError):  # a full disk
        stdout.flush()
    os.dup2(terminal.fileno(), stdout.fileno())
    sys.stdout = stdout
    with contextlib.suppress(OSError):
        terminal.close()


def log_traceback(error: BaseException) -> None:
    """Write an error's traceback to the log file, and not to the terminal."""
    LOG.info("the traceback of the next message:", exc_info=error)


def close_log() -> None:
    """Stop writing to the file of `log_to`."""
    for handler in list(LOG.handlers):
        if isinstance(handler, _RunLog):
            LOG.removeHandler(handler)
            logging.getLogger().removeHandler(handler)
            with contextlib.suppress(OSError):  # a full disk
                handler.close()


def say(message: str, *, shown: bool = True) -> None:
    """Write to the log of each process; the first process also prints to the terminal."""
    if _is_silent.get():
        return
    LOG.info(for_terminal(message))
    if shown:
        show(message)


@contextlib.contextmanager
def silence() -> Iterator[None]:
    """Suppress the trainer's messages in a block that only tries something out. Progress bars stay."""
    token = _is_silent.set(True)
    try:
        yield
    finally:
        _is_silent.reset(token)


def show(message: str) -> None:
    """Print to the terminal, if this is the first process."""
    if is_first() and sys.stdout is not None:
        with contextlib.suppress(OSError):  # the output may be a file on a full disk
            sys.stdout.write(f"{for_terminal(message)}\n")  # Ray's `print` would show it twice
            sys.stdout.flush()
