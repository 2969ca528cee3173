"""Which keys of a run of islands follow the data: those that `config.fitted` lists.

An island compiles before it meets the others, so it fits its shapes to its own data. Epochs and warm-up must be the
same on all. They stay the preset's in the config, and each island derives the real ones from the census.
"""

import contextlib
from collections.abc import Collection

from ml_collections import ConfigDict

from crossover_jax import islands
from crossover_jax.trainer import models, processes, tasks
from crossover_jax.trainer.configs.config import (
    Setting,
    as_given,
    choose,
    given_values,
    is_given,
    is_open,
    put,
    setting,
)
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import ADAMS, NORM, NOTHING_FITTED, RUN_RECIPE, SITE_RECIPE
from crossover_jax.trainer.models.resnet import small_resnet
from crossover_jax.trainer.settings.checks import drop_unread

SGD_RATE = 0.03
ASKING_SECONDS = 2.0  # for each peer; a new run waits so long for those whose hosts do not answer yet
MARK = "fitted"  # file in the roster's directory, which runs before version 0.5 lack


def fitted_keys(config: ConfigDict) -> list[str]:
    return [] if config.fitted == NOTHING_FITTED else config.fitted.split(",")


def with_fitted_keys(config: ConfigDict) -> ConfigDict:
    """A copy of an island's resolved config, with `fitted` and the normalization and optimizer for non-IID sites."""
    config = config.copy_and_resolve_references()
    norm = tasks.kind_of(config).fixed_norm(config)
    if is_open(config, "fitted"):
        given = as_given(config)
        keys = [key for key in (*SITE_RECIPE, *RUN_RECIPE) if is_open(given, key) and config.steps is None]
        if norm is not None and config.num_workers > 1:
            keys.append(NORM)
        choose(config, "fitted", ",".join(keys) or NOTHING_FITTED)
    stop_fitting(config, [key for key in RUN_RECIPE if is_given(config, key)])  # as when a stored run is extended
    if norm is not None and NORM in fitted_keys(config):
        put(config, NORM, Setting(norm, "chosen", replaced=Setting(ABSENT, "default")))
        processes.say(
            f"recipe: {NORM}={norm}, since BatchNorm fails where the data of sites differ; --config.{NORM}=batch "
            "suits sites with the same kind of data"
        )
        _choose_sgd(config)
    return config


def _choose_sgd(config: ConfigDict) -> None:
    """Adam scales each site's gradient differently, so opposite pulls do not cancel as they do in the pooled data."""
    name = config.model.name
    is_small_resnet = getattr(models.MODELS.get(name), "func", None) is small_resnet  # for which the rate is known
    is_tuned = any(key.startswith(ADAMS) for key in given_values(config))
    is_free = setting(config, "optimizer").origin == "chosen" and is_open(config, "schedule.learning_rate")
    if is_small_resnet and is_free and not is_tuned:
        choose(config, "optimizer", "sgd")
        choose(config, "schedule.learning_rate", SGD_RATE)
        drop_unread(config)
        processes.say(f"recipe: optimizer=sgd, schedule.learning_rate={SGD_RATE}, which suit sites with other classes")


def stop_fitting(config: ConfigDict, keys: Collection[str]) -> None:
    remaining = [key for key in fitted_keys(config) if key not in keys]
    choose(config, "fitted", ",".join(remaining) or NOTHING_FITTED)


def mark_roster(config: ConfigDict, roster: islands.Roster) -> None:
    """Call this before the first step."""
    if fitted_keys(config) and isinstance(roster, islands.directory) and processes.is_first():
        with contextlib.suppress(Exception):  # the roster is away; a newcomer is then told which flag it needs
            (roster.path / MARK).write_text(config.fitted)


def has_begun_unfitted(roster: islands.Roster, name: str, tls: islands.Tls | None) -> bool:
    """Whether the newcomer `name` must keep the preset's values: by the roster's directory, or else by a peer."""
    if isinstance(roster, islands.directory):
        with contextlib.suppress(Exception):  # the roster is away, and buckets have errors of their own
            return (roster.path / "begun").exists() and not (roster.path / MARK).exists()
    elif isinstance(roster, islands.static | islands.dns) and processes.is_first():
        with contextlib.suppress(islands.LinkError, OSError):  # nobody listens yet, or the name has no address
            peer = islands.settings_of(roster, name, tls=tls, timeout=ASKING_SECONDS)
            if isinstance(peer, dict):
                return peer.get("fitted", NOTHING_FITTED) == NOTHING_FITTED and not peer.get("relative_steps")
    return False
