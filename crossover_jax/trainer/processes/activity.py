"""Logs progress messages during slow operations."""

import contextlib
import threading
import time
from collections.abc import Iterator

from tqdm import tqdm

from crossover_jax.trainer.processes.log import say

QUIET_SECONDS = 3.0
INTERVAL = 60.0  # seconds between later lines


@contextlib.contextmanager
def busy_with(activity: str, *, is_routine: bool = False) -> Iterator[None]:
    """Log `activity` if the block takes more than a few seconds, and then once a minute.

    With `is_routine`, the first message comes only after a minute.
    """
    has_ended = threading.Event()
    began = time.perf_counter()

    def write(line: str) -> None:
        # Print above any progress bar, without tqdm's lock. Creating that lock imports a module. If the main thread is
        # importing tensorflow_datasets, which makes the imports of all threads lazy, that import fails and the lock is
        # never released.
        with contextlib.suppress(OSError), tqdm.external_write_mode(nolock=True):
            say(line)

    def report() -> None:
        if not is_routine and not has_ended.wait(QUIET_SECONDS):
            write(f"{activity} ...")
        while not has_ended.wait(INTERVAL):
            write(f"{activity}, for {time.perf_counter() - began:.0f} s now ...")

    reporter = threading.Thread(target=report, daemon=True)
    reporter.start()
    try:
        yield
    finally:
        has_ended.set()
        reporter.join()
