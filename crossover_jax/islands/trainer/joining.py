"""Fetches the run's config for an island that uses `--join`, and shows the download of a peer's state."""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from tqdm import tqdm

from crossover_jax import islands
from crossover_jax.islands.network.stream import OtherVersion
from crossover_jax.islands.trainer.exchange import ALGORITHMS
from crossover_jax.islands.trainer.fitted import adopt_run_settings
from crossover_jax.islands.trainer.record import island_record
from crossover_jax.trainer import checkpoints, processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.files.paths import run_path
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.settings.checks import complete_recorded_values


def last_record(workdir: str | os.PathLike) -> Record | None:
    """Read the record of the island's newest readable checkpoint, if there is one.

    Damage is reported later, by the resume.
    """
    root = run_path("workdir", workdir)
    for step in reversed(checkpoints.steps(root)):
        with contextlib.suppress(ValueError, checkpoints.Damaged):
            record = checkpoints.load_record(root, step)
            return record if island_record(record) else None
    return None


def config_of_run(
    own: Plan,
    record: Record | None,
    roster: islands.Roster,
    name: str,
    tls: islands.Tls | None,
    seconds: float,
) -> Plan:
    """Merge the run's shared settings, from a checkpoint or else from a peer, into this island's config.

    Raises `islands.NoState` if no peer answers in `seconds`, and `ValueError` if one is of another version.
    """
    run_settings = record.run_config if record else _fetch_peer_settings(roster, name, tls, seconds)
    known = complete_recorded_values({})
    if not isinstance(run_settings, dict) or not all(
        key in known or key.startswith("model.options.") for key in run_settings
    ):
        raise ValueError("`--join` must name an island of `crossover-jax island` of this version, got another program.")
    if run_settings.get("algorithm") not in ALGORITHMS:  # any other value could name a file of code to run
        raise ValueError("`--join` must name an island whose algorithm is 'crossover' or 'diloco', got another.")
    return adopt_run_settings(own, run_settings)


def _fetch_peer_settings(roster: islands.Roster, name: str, tls: islands.Tls | None, seconds: float) -> Any:
    """Fetch the run's settings from a peer, retrying for up to `seconds`.

    The peer may still be loading its model, and listens only afterwards.
    """
    deadline = time.monotonic() + seconds
    last_error = ""
    while True:
        try:
            return islands.settings_of(roster, name, tls=tls)
        except OtherVersion as error:
            raise islands.Mismatch(f"{error}.") from None
        except islands.LinkError as error:
            if time.monotonic() > deadline:
                raise islands.NoState(
                    f"`--join` has reached no island in {seconds:g} s: {error}. Has its run ended?"
                ) from None
            if str(error) != last_error:
                last_error = str(error)
                processes.say(f"waiting for an island to join: {last_error}")
        time.sleep(1.0)


def say_above_bar(message: str) -> None:
    """Print a message without garbling the progress bar."""
    with tqdm.external_write_mode():
        processes.say(message)


@contextlib.contextmanager
def progress_bar() -> Iterator[Callable[[int, int], None]]:
    """Yield a callback for `Island.join` that shows the download of a peer's state as a progress bar."""
    is_shown = sys.stderr.isatty() and processes.is_first()
    with tqdm(desc="state of a peer", unit="B", unit_scale=True, delay=1.0, disable=not is_shown) as bar:

        def progress(done: int, total: int) -> None:
            bar.total = total
            bar.update(done - bar.n)

        yield progress
