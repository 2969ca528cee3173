"""Puts the plan of a stored run into the request that resumes it.

The run keeps all that the trainer had chosen, even where it would now choose differently. Only a change opens keys
again: one that the user gives or allows, or other devices. It opens the keys that depend on it, and no others. If such
a key then gets another value, `checkpoints/resume.py` decides whether the run may go on.
"""

import json
from collections.abc import Collection, Iterable, Mapping, Set
from typing import Any, NamedTuple

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import (
    basis,
    get_request,
    given_values,
    is_given,
    is_open,
    setting,
    with_basis,
)
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import (
    ADAMS,
    DEFAULTS,
    KEYS,
    NORM,
    OPTIMIZERS,
    RATE,
    REMAT,
    Plan,
    key_in_effect,
    keys_with,
    optimizer_family,
)
from crossover_jax.trainer.configs.section import Setting
from crossover_jax.trainer.configs.values import typed
from crossover_jax.trainer.core.algorithms import ALGORITHMS, GOSSIP_PRESETS
from crossover_jax.trainer.core.definitions import NO_OPTIMIZER
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.settings.checks import complete_recorded_values, device_counts, unread_keys

EXCHANGE_KEYS = frozenset(keys_with(is_exchange=True))
# Rules may replace these although a preset has not left them open.
REPLACEABLE = {"algorithm", "optimizer", RATE, "num_workers", "batch_size", "eval_batch_size", REMAT, NORM}
REPLACEABLE |= {key.name for key in OPTIMIZERS if "." in key.name}
# To give one of these keys anew asks for another value of the second.
ASKS_FOR = {"checkpoint.minutes": "checkpoint.every", "min_evaluations": "eval_every"}


class StoredSettings(NamedTuple):
    """The settings of a stored run, by dotted keys."""

    values: Mapping[str, Any] = {}  # empty for a new run
    given: Mapping[str, Any] | None = None  # what its user had set; None if that is not known
    may_change: Collection[str] = ()  # keys to choose anew
    roles: Mapping[str, Any] = {}  # as in `ModelFacts`
    pinned: Collection[str] = ()  # keys that stay even if one that they depend on changes

    def was_automatic(self, key: str) -> bool:
        """Return whether the run's user is known to have left `key` to the trainer."""
        return self.given is not None and key not in self.given

    def ignores(self, key: str, causes: Collection[str] = KEYS) -> bool:
        """Return whether the run had to leave `key` at its default, because of the value of one of the `causes`."""
        readers = KEYS[key].unmet_readers(self.values) if key in DEFAULTS else []
        return any(each.is_strict and each.cause in causes for each in readers) and self.values[key] == DEFAULTS[key]


NEW_RUN = StoredSettings()


def read_stored_settings(
    record: Record | None, *, may_change: Iterable[str] = (), resizes: bool = False
) -> StoredSettings:
    """Read from a checkpoint's record the settings that the resumed run keeps unless the user sets them.

    Args:
      record: that of the newest checkpoint; None for a new run.
      may_change: keys to choose anew, as `--allow_config_change` names them.
      resizes: whether the run goes on with other workers. Then, as on other devices, its layout is chosen anew.
    """
    if record is None:
        return NEW_RUN
    values, chosen_anew = complete_recorded_values(record.run_config), set(may_change)
    if resizes or record.provenance.get("devices of each process", device_counts()) != device_counts():
        chosen_anew.update(keys_with(is_layout=True), [REMAT] * (values.get(REMAT) is False))
    if values["optimizer"] == NO_OPTIMIZER:  # trace the algorithm again to confirm that it needs no optimizer
        chosen_anew.add("optimizer")
    roles = {} if "roles" in chosen_anew else record.model.roles
    return StoredSettings(values, record.given_values, chosen_anew, roles)


def restore_plan(config: Plan, stored: StoredSettings) -> Plan:
    """Return a request with the values of the `stored` run, but for the user's changes and what depends on them."""
    keys = [*config.entries, *(key for key in (*stored.values, REMAT, NORM) if key not in config.entries)]
    for key in sorted(set(stored.may_change) - {*keys, "data"}):
        processes.say(f"WARNING: --allow_config_change={key} has no effect: neither config has such a key.")
    if not stored.values:
        return config
    before = stored.values if stored.given is None else stored.given
    named = {key for key, value in given_values(config).items() if _differ(value, before.get(key, ABSENT))}
    final = _list_final_choices(config, stored)
    kept = {key for key in keys if key not in named and (key in final or _is_kept(config, stored, key))}
    changed = {key for key in keys if key not in kept and _is_changed(config, stored, key)}
    dependents = _list_dependents(config, stored, changed, named) - set(stored.pinned)
    entries, request = dict(config.entries), dict(config.request)
    for key in (key for key in keys if key in kept - dependents):
        entries[key] = _get_stored_setting(config, stored, key)
        if key in (stored.given or {}) and not is_given(get_request(config), key):
            request[key] = Setting(before[key], depth=1)  # it stays the user's, though this command leaves it out
    if config.link is not None and "algorithm" not in dependents:  # the run keeps its exchange, since timings vary
        entries["link"] = Setting(config.link, "stored")
    restored = Plan(entries, request, config.basis._replace(stored=stored.values, roles=stored.roles))
    has_changes = named or changed or dependents or set(stored.may_change) - kept - {"data"}
    return with_basis(restored, is_unchanged=not has_changes and not any(unread_keys(restored)))


def automatic_layout_keys(config: Plan) -> list[str]:
    """Return the sharding and batching keys that the devices decide, which may change freely on a resume."""
    return [key for key in keys_with(is_layout=True) if is_open(get_request(config), key) and key != "num_workers"]


def _list_final_choices(config: Plan, stored: StoredSettings) -> set[str]:
    """List the trainer's choices that stay even if they are allowed to change, since the state was built for them."""
    keys, optimizer = set(), stored.values.get("optimizer")
    if stored.values.get("link") is not None:
        keys |= EXCHANGE_KEYS
    elif stored.was_automatic("algorithm"):
        keys |= set(filter(stored.was_automatic, EXCHANGE_KEYS))
    if optimizer == "muon":
        keys |= {RATE, "muon.weight_decay", "muon.b2"}
    if optimizer not in (*ADAMS, NO_OPTIMIZER) and stored.was_automatic("optimizer"):
        keys.add("optimizer")
    if not is_open(config, "num_workers") and stored.was_automatic("num_workers"):
        keys.add("num_workers")
    return keys & stored.values.keys()


def _is_kept(config: Plan, stored: StoredSettings, key: str) -> bool:
    """Return whether `key`, which the user has not given anew, takes its stored value."""
    request = get_request(config)
    asked, entry = setting(request, key), setting(config, key)
    if key in stored.may_change or asked.origin == "stored" or (key in DEFAULTS and key not in stored.values):
        return False
    if is_open(request, key):
        return True
    if asked.origin != "user" and key in (stored.given or {}):  # the user has taken it back
        return False
    if key.startswith("model.options.") and (entry.value is ABSENT or key not in stored.values):
        # Either a rule has added it, or the run has decided whether its model takes the preset's options.
        return key in (REMAT, NORM) if asked.value is ABSENT else is_given(config, "model.name")
    if entry != asked:  # another setting of this command outranks it
        return False
    if asked.origin == "user" or key in REPLACEABLE - {REMAT, NORM} or stored.ignores(key):
        return True
    # So a release may improve a default. What may always change, such as a path, follows the command instead.
    return asked.origin == "default" and stored.was_automatic(key) and key in DEFAULTS and KEYS[key].on_resume != "free"


def _is_changed(config: Plan, stored: StoredSettings, key: str) -> bool:
    return _differ(setting(config, key).value, stored.values.get(key, ABSENT))


def _differ(value: Any, other: Any) -> bool:
    """Compare two values as JSON stores them, where a tuple becomes a list."""
    return value != other and (ABSENT in (value, other) or json.dumps(value) != json.dumps(other))


def _list_dependents(config: Plan, stored: StoredSettings, changed: Set[str], named: Set[str]) -> set[str]:
    """List the keys whose stored values rest on one that has `changed`, or that the user has `named`."""
    causes, optimizer = set(changed), stored.values.get("optimizer", "")
    keys = {ASKS_FOR[key] for key in named & ASKS_FOR.keys()}
    if causes & {"link", "algorithm"}:
        causes.add("algorithm")
        keys |= EXCHANGE_KEYS
        are_ours = config.algorithm in ALGORITHMS and stored.values.get("algorithm") in ALGORITHMS
        if optimizer in ADAMS and are_ours:
            keys.add("optimizer")
    if "optimizer" in causes and config.optimizer not in optimizer_family(optimizer):
        keys.add(RATE)
    elif "optimizer" in causes:  # another variant takes over the stored hyperparameters
        causes.remove("optimizer")
    # The variants of an optimizer share their hyperparameters.
    taken_back = {key for key in stored.given or () if not is_given(config, key) and not is_open(config, key)}
    for key in (*named, *taken_back, *stored.may_change):
        if key.partition(".")[0] in optimizer_family(optimizer) and key != "adamw.plain":
            keys |= {key_in_effect(key, variant) for variant in optimizer_family(optimizer)}
    # A config.json without its origins passes every value off as the user's.
    is_from_run = basis(config).repeated is not None and setting(config, "dataset.eval_split").depth > 0
    is_asked = not is_from_run or "dataset.eval_split" in stored.may_change
    if is_asked and config.dataset.prefer_test and not stored.values.get("dataset.prefer_test"):
        keys.add("dataset.prefer_test")
    follow = {key for key in DEFAULTS if causes.intersection(KEYS[key].follows)}
    return keys | follow | {key for key in stored.values if stored.ignores(key, causes)}


def _get_stored_setting(config: Plan, stored: StoredSettings, key: str) -> Setting:
    """Return the stored value of `key`. Where no rule would touch it, it keeps the origin that the request gives it."""
    entry, is_changed = setting(config, key), _is_changed(config, stored, key)
    value = typed(key, stored.values.get(key, ABSENT)) if is_changed else entry.value
    if stored.ignores(key):  # as a stored value, it would outrank those of the optimizer's other variants
        return Setting(value, "chosen") if is_changed or entry.origin == "user" else entry
    may_be_replaced = is_open(config, key) or key in EXCHANGE_KEYS or key in REPLACEABLE
    if key.startswith("model.options."):
        may_be_replaced = entry.value is ABSENT
    elif entry.origin == "user":
        may_be_replaced = (key, value) == ("optimizer", "adamw")  # by its variant for gossip
    may_grow = key in GOSSIP_PRESETS.values() and stored.was_automatic(key) and config.link is None  # with more workers
    return Setting(value, "stored", is_open=may_grow) if is_changed or may_be_replaced else entry
