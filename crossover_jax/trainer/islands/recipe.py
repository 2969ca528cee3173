"""Detects whether a run began with an older version's defaults, which a new island must then adopt.

The roster tells islands who their peers are. If it is a shared folder, marker files in it record the newer defaults. If
it is a list of addresses or a DNS name, a peer is asked for its settings.
"""

import contextlib
from typing import Any

from ml_collections import ConfigDict

from crossover_jax import islands
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import NOTHING_FITTED

ASKING_SECONDS = 2.0  # the timeout per peer, which a new run spends on each host that does not answer yet
# A run with another value for one of these keys leaves a file of that name in the roster's directory.
OLD_DEFAULTS = {"fitted": NOTHING_FITTED, "gossip_adamw.sketch": False}


def mark_roster(config: ConfigDict, roster: islands.Roster) -> None:
    """Record in the roster's directory which newer defaults the run uses. Call this before the first step."""
    for key, old_value in OLD_DEFAULTS.items():
        if config[key] != old_value and isinstance(roster, islands.directory) and processes.is_first():
            # If the folder is unreachable, a joining island later gets an error that names the flag it needs.
            with contextlib.suppress(Exception):
                (roster.path / key).write_text(str(config[key]))


def find_old_defaults(roster: islands.Roster, name: str, tls: islands.Tls | None) -> dict[str, Any]:
    """Return the earlier defaults that the run uses, by its directory or a peer. All processes must call this."""
    keys = set()
    if isinstance(roster, islands.directory):
        with contextlib.suppress(Exception):  # the folder is unreachable; buckets raise their own error types
            if (roster.path / "begun").exists():
                keys = {key for key in OLD_DEFAULTS if not (roster.path / key).exists()}
    elif isinstance(roster, islands.static | islands.dns) and processes.is_first():
        with contextlib.suppress(islands.LinkError, OSError):  # nobody listens yet, or the name has no address
            peer = islands.settings_of(roster, name, tls=tls, timeout=ASKING_SECONDS)
            if isinstance(peer, dict):
                keys = {key for key, value in OLD_DEFAULTS.items() if peer.get(key, value) == value}
                if peer.get("relative_steps"):  # only runs of version 0.5 or later set this
                    keys.discard("fitted")
    return {key: value for key, value in OLD_DEFAULTS.items() if processes.any_process(key in keys)}
