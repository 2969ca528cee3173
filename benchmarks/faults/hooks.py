"""An island that a storm can hit at a chosen moment: `crossover-jax island` with a step hook and a watched transport.

    python -m benchmarks.faults.hooks CONTROL --config=... and so on, the flags of `island`

The storm and this process communicate through the folder CONTROL, see control.py. Nothing is patched.
"""

import pathlib
import sys
import threading
import time

from benchmarks.faults.control import SAVING, Control
from benchmarks.faults.saves import SaveWatcher
from benchmarks.faults.transports import Watched
from crossover_jax.commands.parser import parse
from crossover_jax.islands.commands.declarations import ISLAND
from crossover_jax.islands.network.transport import Tcp, Transport
from crossover_jax.islands.trainer import command
from crossover_jax.trainer import hooks

LOOK = 0.001  # seconds between two looks at the checkpoints; a save takes about a hundred times as long


class Hooks:
    """What is passed to `command.main`."""

    def __init__(self, control: Control, workdir: pathlib.Path):
        self._control = control
        self._workdir = workdir
        self._watching = threading.Thread()

    def on_step(self, step: hooks.Step) -> None:
        if seconds := self._control.pace():
            hooks.pace(step, seconds)
        # Only while a save is aimed at, because the thread takes time from the steps that are measured.
        if self._control.is_aimed(SAVING) and not self._watching.is_alive():
            self._watching = threading.Thread(target=self._hit_a_save, args=[SaveWatcher(self._workdir)], daemon=True)
            self._watching.start()

    def transport(self, settings: command.Settings) -> Transport:
        tcp = Tcp(settings.bind or "127.0.0.1:0", tls=settings.tls, timeout=settings.timeout)
        return Watched(tcp, self._control)

    def _hit_a_save(self, saves: SaveWatcher) -> None:
        while self._control.is_aimed(SAVING):
            if saves.saving() is not None:
                self._control.hit(SAVING)
            time.sleep(LOOK)


def main(argv: list[str]) -> None:
    control, *words = argv[1:]
    own = Hooks(Control(pathlib.Path(control)), pathlib.Path(parse(ISLAND, words).workdir))
    command.main(words, on_step=own.on_step, transport=own.transport)


if __name__ == "__main__":
    main(sys.argv)
