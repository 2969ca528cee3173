"""Finds the runs of a sweep whose results may be out of date, without running any of the user's code.

An arm is one combination of settings, and a cell is one run of an arm. A cell is stale if its command would now use
other files, settings or defaults. It is "unwatched" if it was trained by version 0.6, which did not record its input
files.
"""

import collections
import os
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any

from crossover_jax.deprecated.config_flags import is_old_key
from crossover_jax.trainer import user_code
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS
from crossover_jax.trainer.configs.values import Word, typed
from crossover_jax.trainer.files.workdir import ORIGINS
from crossover_jax.trainer.quoting import some_of
from crossover_jax.trainer.settings.checks import complete_recorded_values
from crossover_jax.trainer.settings.loading import SHIPPED
from crossover_jax.trainer.sweep.cells import Cell, read_json
from crossover_jax.trainer.sweep.grid import parse_settings
from crossover_jax.trainer.sweep.inputs import CODE_KEYS, LIBRARY_FOLDERS, InputRecord, named_inputs
from crossover_jax.trainer.sweep.plan import Sweep

UNWATCHED = "May be stale, since version 0.6 did not record the files that it read; a new --workdir trains them anew"


def stale_notes(sweep: Sweep) -> list[str]:
    """List the reasons why results may be out of date, each as a sentence that names the affected runs."""
    causes: dict[str, list[str]] = collections.defaultdict(list)
    versions = []
    for arm in sweep.plan.arms:
        record = InputRecord(sweep.workdir / arm.folder)
        cells = [cell for cell in sweep.cells(arm) if cell.has_ended()]
        if not cells:
            continue
        versions += record.versions
        directory = record.header.get("directory", "")
        if os.path.isdir(directory) and (paths := record.changed_paths(directory)):
            causes[f"Trained before the latest change of {some_of(paths)}"].append(arm.name)
        for cell in cells:
            is_unwatched = not record.header or cell.workdir.name in record.header["unwatched"]
            if is_unwatched:
                versions.append({"code": "0.6"})
            if keys := differing_keys(cell.workdir, cell.flags):
                cause = f"Stale, since trained with another setting of {', '.join(keys)} than its command"
                causes[cause].append(cell.name)
                continue
            if keys := _outdated_keys(cell):
                causes[f"Trained with an earlier {', '.join(keys)} than its command takes today"].append(cell.name)
            if is_unwatched and _reads_users_files(cell):
                causes[UNWATCHED].append(cell.name)
        configs = [cell.config() for cell in sweep.final_cells(arm).values() if cell.has_ended()]
        if keys := [key for key in _varying_keys(configs) if key != "seed"]:
            causes[f"The trainer chose different values of {', '.join(keys)} for the seeds of"].append(arm.name)
    notes = [f"{cause}: {'; '.join(names)}." for cause, names in causes.items()]
    if packages := ["crossover_jax" if name == "code" else name for name in _varying_keys(versions)]:
        notes.append(f"The cells were started with different versions of {', '.join(packages)}.")
    return notes


def differing_keys(workdir: pathlib.Path, flags: Sequence[str]) -> list[str]:
    """List the config keys in which these flags differ from those with which a stored run began."""
    _, settings = parse_settings(flags)
    origins = read_json(workdir / ORIGINS).get("keys")
    if origins is None or any(map(is_old_key, settings)):  # an old key is recorded under other names
        return []
    originals = {key: entry.get("replaced", entry) for key, entry in origins.items() if key in DEFAULTS}
    # Keep the values that the user set by flags. Entries with a `depth` above 0 come from a config file.
    stored = {
        key: typed(key, entry.get("value"))
        for key, entry in originals.items()
        if entry["origin"] == "user" and not entry.get("depth")
    }
    asked = {key: typed(key, Word(text)) for key, text in settings.items() if key in DEFAULTS}
    return sorted(key for key in stored.keys() | asked.keys() if stored.get(key, ...) != asked.get(key, ...))


def _outdated_keys(cell: Cell) -> list[str]:
    """List the config keys of a run whose default has changed in a later release."""
    stored = cell.config()
    values = complete_recorded_values(stored)
    origins = read_json(cell.workdir / ORIGINS).get("keys", {})
    keys = [key for key in KEYS.values() if stored and key.for_new_runs is not ABSENT and not key.unmet_readers(values)]
    names = [key.name for key in keys if values[key.name] < key.for_new_runs]
    # For built-in models, `roles_by_use` leaves weight decay unchanged. It matters only for Muon or a user's task.
    if stored and not values["roles_by_use"] and (values["optimizer"] == "muon" or values["task"] is not None):
        names.append("roles_by_use")
    return [name for name in names if origins.get(name, {}).get("origin") != "user"]


def _reads_users_files(cell: Cell) -> bool:
    """Return whether a run depends on the user's own config file, code or data."""
    base, _ = parse_settings(cell.flags)
    values = complete_recorded_values(cell.config())
    has_own_config = base is not None and base.partition(":")[0] not in SHIPPED
    has_code = any(user_code.needs_import(values[key]) for key in CODE_KEYS)
    paths = [source.path for source in named_inputs(None, values)]
    return has_own_config or has_code or any(not path.startswith(LIBRARY_FOLDERS) for path in paths)


def _varying_keys(records: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the keys whose values differ between the dicts."""
    for key in sorted({key for record in records for key in record}):
        if len({repr(record[key]) for record in records if key in record}) > 1:
            yield key
