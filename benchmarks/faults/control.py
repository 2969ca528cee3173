"""The folder through which a storm directs one island, and learns what happened there.

aim         "WINDOW SIGNAL", read and removed by the island: it sends itself the signal in that window
hit         when it did, in seconds since the epoch
pace        minimum milliseconds per step, if that is more than --pace_ms; may change at any time
exchanges   written by the island: one line per exchange that its side has committed, with time and id
"""

import contextlib
import os
import pathlib
import signal
import time

from crossover_jax.trainer.files.workdir import rewrite

WINDOWS = IDLE, SENDING, RECEIVING, BETWEEN, SAVING, FIRST = (
    "idle",  # no conversation is open
    "sending",  # half of a segment has been sent
    "receiving",  # half of a segment has been received
    "between segments",  # a segment has just been exchanged
    "saving",  # a checkpoint has begun, but has no final name yet
    "first exchange",  # the segments of this life's first exchange are in flight
)


class Control:
    """The island's side of the folder. `exchanged` counts the exchanges of this life."""

    def __init__(self, folder: pathlib.Path):
        self.folder = folder
        self.exchanged = 0
        self._exchanges = open(folder / "exchanges", "a", buffering=1)  # noqa: SIM115  # until `close`

    def close(self) -> None:
        self._exchanges.close()

    def is_aimed(self, window: str) -> bool:
        """Whether a signal is due in this window. A cheap check, because usually there is no aim."""
        with contextlib.suppress(OSError):
            return (self.folder / "aim").read_text().rpartition(" ")[0] == window
        return False

    def hit(self, window: str) -> None:
        """Send this process its signal if it is due in this window. After a SIGSTOP, execution continues here."""
        if self.is_aimed(window):
            number = int((self.folder / "aim").read_text().rpartition(" ")[2])
            (self.folder / "aim").unlink()
            rewrite(self.folder / "hit", str(time.time()))
            os.kill(os.getpid(), signal.Signals(number))

    def pace(self) -> float:
        """Minimum seconds per step."""
        with contextlib.suppress(OSError, ValueError):
            return float((self.folder / "pace").read_text()) / 1e3
        return 0.0

    def record_exchange(self, id: str) -> None:
        self.exchanged += 1
        self._exchanges.write(f"{time.time():.4f} {id}\n")
