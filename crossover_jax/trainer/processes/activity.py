"""Says what a process is busy with, once that has taken a few seconds."""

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
    """Log the `activity` if the block takes a few seconds, and every minute. A routine one waits a whole minute."""
    has_ended = threading.Event()
    began = time.perf_counter()

    def write(line: str) -> None:
        # Above a progress bar. To make its lock, tqdm would import in this thread. While the block imports
        # tensorflow_datasets, which makes all threads' imports lazy, that fails and leaves the lock taken for ever.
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
