"""What an island that joins by `--join` learns before it is set up, and the bar that shows a state arrive."""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import ml_collections
from tqdm import tqdm

from crossover_jax import islands
from crossover_jax.islands.network.stream import OtherVersion
from crossover_jax.trainer import checkpoints, processes, tasks
from crossover_jax.trainer.configs.config import Setting, as_given, given_values, is_open, put
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import KEYS, SITE_RECIPE, key_in_effect
from crossover_jax.trainer.files.paths import run_path
from crossover_jax.trainer.islands.exchange import ALGORITHMS
from crossover_jax.trainer.settings.checks import as_json, completed


def last_record(workdir: str | os.PathLike) -> dict[str, Any]:
    """The record of an island's newest checkpoint; empty if there is none. Resuming reports what is wrong with it."""
    root = run_path("workdir", workdir)
    for step in reversed(checkpoints.steps(root)):
        with contextlib.suppress(ValueError, checkpoints.Damaged):
            record = checkpoints.read_record(root, step)
            return record if "clock" in record else {}
    return {}


def config_of_run(
    own: ml_collections.ConfigDict,
    record: dict[str, Any],
    roster: islands.Roster,
    name: str,
    tls: islands.Tls | None,
    seconds: float,
) -> ml_collections.ConfigDict:
    """`own` with the run's settings, from the `record` of a checkpoint or else from a peer.

    Raises `islands.NoState` if no peer answers in `seconds`, and `ValueError` if one is of another version.
    """
    told = record["config"]["given"] if record else _asked(roster, name, tls, seconds)
    known = completed({})
    if not isinstance(told, dict) or not all(key in known or key.startswith("model.options.") for key in told):
        raise ValueError("`--join` must name an island of `crossover-jax island` of this version, got another program.")
    if told.get("algorithm") not in ALGORITHMS:  # any other may name a file to run
        raise ValueError("`--join` must name an island whose algorithm is 'crossover' or 'diloco', got another.")
    mine = as_json(own)
    told = completed(told)
    site_keys = set(SITE_RECIPE).intersection(str(told["fitted"]).split(","))  # fitted to the peer's data
    taken = {key: value for key, value in told.items() if not _is_own(key, own) and key not in site_keys}
    if told.get("model.name") != own.model.name:  # such as a local copy, which has no commits
        taken.pop("model.revision", None)
    if changed := [f"{key}={value}" for key, value in taken.items() if mine.get(key) != value]:
        processes.say(f"the run's settings: {', '.join(changed)}")
    if not is_open(own, "batch_size") and taken.get("batch_size", own.batch_size) != own.batch_size:
        processes.say("batch_size is that of the whole run; --local_batch_size sets this island's")
    config = as_given(own)
    taken |= {
        key: ABSENT for key in mine if key.startswith("model.options.") and key not in told and not _is_own(key, own)
    }
    for key in given_values(own).keys() & taken.keys() & mine.keys():
        if mine[key] not in (None, told.get(key_in_effect(key, told["optimizer"]))):
            processes.say(f"WARNING: --config.{key}={mine[key]} has no effect: --join takes the run's value.")
    for key, value in taken.items():
        if key.startswith("model.options."):
            put(config, key, Setting(ABSENT))  # the run's may have another type
        put(config, key, Setting(value, "stored"))
    return config


def _is_own(key: str, config: ml_collections.ConfigDict) -> bool:
    """An island never takes from a peer what it reads or runs, or what its machine decides."""
    if config.task is not None and key.startswith("model.options."):  # a task may take them for paths
        return True
    if config.dataset.name == tasks.FILES and key in ("dataset.train_split", "dataset.eval_split"):
        return True
    return key in KEYS and KEYS[key].scope in ("host", "site")


def _asked(roster: islands.Roster, name: str, tls: islands.Tls | None, seconds: float) -> Any:
    """A peer's settings. It may still be loading its model, and listens only afterwards."""
    deadline = time.monotonic() + seconds
    said = ""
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
            if str(error) != said:
                said = str(error)
                processes.say(f"waiting for an island to join: {said}")
        time.sleep(1.0)


def say_above_bar(message: str) -> None:
    with tqdm.external_write_mode():
        processes.say(message)


@contextlib.contextmanager
def progress_bar() -> Iterator[Callable[[int, int], None]]:
    """The `progress` of `Island.join`: a bar on a terminal, once a state has been on its way for a second."""
    is_shown = sys.stderr.isatty() and processes.is_first()
    with tqdm(desc="state of a peer", unit="B", unit_scale=True, delay=1.0, disable=not is_shown) as bar:

        def progress(done: int, total: int) -> None:
            bar.total = total
            bar.update(done - bar.n)

        yield progress
