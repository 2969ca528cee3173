"""The settings of one island that are not in the config: its name, its peers, its keys and its timing."""

import math
import os
import pathlib
from collections.abc import Collection
from typing import NamedTuple

from crossover_jax import islands
from crossover_jax.islands.arguments import advertised_address
from crossover_jax.islands.network.roster import check_name
from crossover_jax.islands.network.transport import Transport
from crossover_jax.islands.network.validity import check_keys
from crossover_jax.islands.protocol.heads import is_island
from crossover_jax.islands.trainer.objective import BOUNDS
from crossover_jax.trainer import processes

WAIT = 5  # the default of `wait`, as a multiple of `patience`


class Settings(NamedTuple):
    """The settings of one island that are not in the config.

    `trainer.train_island` documents most of these fields.
    """

    roster: islands.Roster
    name: str
    tls: islands.Tls | None
    bind: str | None  # None: it only dials out
    advertise: str | None = None
    found: bool | None = None
    patience: float = 60.0
    timeout: float = 10.0
    pace: float = 0.0  # the minimum seconds per step, to simulate a slower accelerator
    step_log: str | None = None
    transport: Transport | None = None  # None: TCP, by `bind`, `tls` and `timeout`
    wait: float = 0.0  # seconds, for a missing island
    weight: float = 1.0
    local_batch_size: int | None = None


def settings_from(
    *,
    name: str | None,
    roster: islands.Roster | str | os.PathLike | None,
    join: str | None,
    found: bool | None,
    keys: str | os.PathLike | None,
    plain_text: bool,
    bind: str | None,
    patience: float,
    wait: float | None,
) -> Settings:
    """Build an island's `Settings` from its flags. Raises `ValueError` for missing or conflicting ones."""
    if name is None or (roster is None and not join and not found):
        raise ValueError(
            "`--name` and one of `--roster`, `--join` and `--found` must be given: this island, and its peers."
        )
    if roster is not None and join:
        raise ValueError("only one of `--roster` and `--join` must be given, got both: each says who the peers are.")
    check_name(name)
    if bool(keys) == plain_text:
        raise ValueError(
            "one of `--keys` and `--plain_text` must be given: what travels is encrypted, or said not to be."
        )
    if roster is None:
        roster = islands.through(*join.split(",")) if join else islands.through()
    elif not isinstance(roster, islands.Roster):
        roster = islands.roster_of(os.fspath(roster))
        if isinstance(roster, islands.directory):
            roster.patience = patience
    if bind is None and not join:
        bind = "127.0.0.1:0"
    tls = islands.Tls.of(os.fspath(keys), name) if keys else None
    wait = WAIT * patience if wait is None else wait
    return Settings(roster, name, tls, bind, found=found, patience=patience, wait=wait)


def check(settings: Settings) -> None:
    """Validate an island's numbers, TLS keys, addresses and log file before any data are read.

    Raises `ValueError` or `OSError`.
    """
    ranges = {"wait": (0, math.inf), "weight": BOUNDS["weight"], "local_batch_size": BOUNDS["batch_size"]}
    for name, (low, high) in ranges.items():
        value = getattr(settings, name)
        if value is not None and not low <= value <= high:
            raise ValueError(f"`--{name}` must be from {low:g} to {high:g}, got {value}.")
    if settings.tls is not None and (warning := check_keys(settings.tls, settings.name)):
        processes.say(f"WARNING: {warning}")
    if settings.transport is None and settings.bind is not None:
        processes.require_address("--bind", settings.bind)
    if settings.advertise and settings.bind:
        advertised_address(settings.advertise, settings.bind)
    elif settings.advertise:
        processes.say("WARNING: --advertise has no effect: without --bind this island only dials out.")
    if settings.step_log and processes.is_first():
        pathlib.Path(settings.step_log).parent.mkdir(parents=True, exist_ok=True)
        open(settings.step_log, "a").close()


def expected_names(settings: Settings) -> Collection[str]:
    """List the islands that may join, from a static roster or the TLS certificates, for use in messages."""
    if isinstance(settings.roster, islands.static):
        return list(settings.roster.members())
    if settings.tls is None:
        return []
    authority = pathlib.Path(settings.tls.ca)
    return [path.stem for path in authority.parent.glob("*.crt") if path != authority and is_island(path.stem)]
