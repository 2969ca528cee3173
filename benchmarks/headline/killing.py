"""Runs an island, kills it once and starts it again: `python -m benchmarks.headline.killing FOLDER HOST COMMAND...`."""

import pathlib
import sys
import time

from benchmarks.headline import settings
from benchmarks.headline.recording import AVERAGED, BACK, KILLED, Recorder, read_events
from benchmarks.headline.settings import HOSTS
from crossover_jax.trainer.launch.supervisor import ProcessGroup, exit_code

POLL = 0.2  # seconds


def step_log(folder: pathlib.Path, host: int) -> pathlib.Path:
    """The island's --step_log: a line for each step, with time, clock, two durations and loss."""
    return folder / f"host{host}.steps"


def steps_of_run(log: pathlib.Path) -> float:
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return float(lines[-1].split()[1]) / HOSTS if lines else 0.0


def is_too_late(folder: pathlib.Path) -> bool:
    """Whether the others have ended without this island. It would wait minutes for them, and then fail."""
    kinds = [event.kind for event in read_events(folder)]
    return kinds.count(AVERAGED) == HOSTS - 1 and BACK not in kinds


def main(folder: str, host: str, *command: str) -> int:
    path = pathlib.Path(folder)
    own = settings.load(path.parent)
    recorder = Recorder(own, path, int(host))
    log = step_log(path, recorder.host)
    with ProcessGroup() as group:
        island = group.start(command)
        while steps_of_run(log) < own.kill_at * own.steps:
            if island.poll() is not None:
                return exit_code(island.returncode)
            time.sleep(POLL)
        group.kill()
        recorder.note(KILLED, steps_of_run(log))
        island = group.start(command)
        while island.poll() is None:
            if is_too_late(path):
                return 0
            time.sleep(POLL)
        return exit_code(island.returncode)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
