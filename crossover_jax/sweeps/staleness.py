"""Finds the runs of a sweep whose results may be out of date, without running any of the user's code.

An arm is one combination of settings, and a cell is one run of an arm. A cell is stale if its command would now use
other files, settings or code. It is "unwatched" if its input files were not recorded.
"""

import collections
import os
from collections.abc import Iterator, Sequence
from typing import Any

from crossover_jax.sweeps.cells import Cell, Start, read_start
from crossover_jax.sweeps.grid import parse_settings
from crossover_jax.sweeps.inputs import InputRecord, named_inputs
from crossover_jax.sweeps.plan import Sweep
from crossover_jax.trainer import processes, user_code
from crossover_jax.trainer.configs.keys import DEFAULTS
from crossover_jax.trainer.configs.values import Word, typed
from crossover_jax.trainer.files.trust import LIBRARY_FOLDERS
from crossover_jax.trainer.quoting import some_of
from crossover_jax.trainer.settings.checks import complete_recorded_values
from crossover_jax.trainer.settings.loading import SHIPPED
from crossover_jax.trainer.user_code import CODE_KEYS

UNWATCHED = "May be stale, since the files that they read were not recorded; a new --workdir trains them anew"


def stale_notes(sweep: Sweep) -> list[str]:
    """List the reasons why results may be out of date, each as a sentence that names the affected runs."""
    causes: dict[str, list[str]] = collections.defaultdict(list)
    versions = []
    for arm in sweep.plan.arms:
        record = InputRecord(sweep.workdir / arm.folder)
        cells = [cell for cell in sweep.cells(arm) if cell.has_ended()]
        if not cells:
            continue
        directory = record.header.get("directory", "")
        if os.path.isdir(directory) and (paths := record.changed_paths(directory)):
            causes[f"Trained before the latest change of {some_of(paths)}"].append(arm.name)
        by_other_code: dict[str, list[Cell]] = collections.defaultdict(list)
        for cell in cells:
            is_unwatched = not record.header or cell.workdir.name in record.header["unwatched"]
            own = record.versions.get(cell.workdir.name) or ([] if is_unwatched else record.versions.get(None, []))
            versions += own
            if (codes := sorted({each["code"] for each in own})) != [processes.code_version()]:
                by_other_code[", ".join(codes) or "not recorded"].append(cell)
            start = read_start(cell.workdir)
            if start and (keys := _differing_keys(start, cell.flags)):
                cause = f"Stale, since trained with another setting of {', '.join(keys)} than its command"
                causes[cause].append(cell.name)
                continue
            if start and (keys := start.retired_keys):
                causes[f"Trained with a setting of {', '.join(keys)} that no longer exists"].append(cell.name)
            if is_unwatched and _reads_users_files(cell):
                causes[UNWATCHED].append(cell.name)
        for code, marked in by_other_code.items():
            cause = f"Trained by another version of crossover_jax ({code}), whose results may differ from this one's"
            causes[cause] += [arm.name] if marked == cells else [cell.name for cell in marked]
        configs = [cell.config() for cell in sweep.final_cells(arm).values() if cell.has_ended()]
        if keys := [key for key in _varying_keys(configs) if key != "seed"]:
            causes[f"The trainer chose different values of {', '.join(keys)} for the seeds of"].append(arm.name)
    notes = [f"{cause}: {'; '.join(names)}." for cause, names in causes.items()]
    if packages := [name for name in _varying_keys(versions) if name != "code"]:
        notes.append(f"The cells were started with different versions of {', '.join(packages)}.")
    return notes


def _differing_keys(start: Start, flags: Sequence[str]) -> list[str]:
    """List the config keys in which these flags differ from those with which a stored run began."""
    _, settings = parse_settings(flags)
    stored = {key: typed(key, value) for key, value in start.by_flags.items() if key in DEFAULTS}
    asked = {key: typed(key, Word(text)) for key, text in settings.items() if key in DEFAULTS}
    return sorted(key for key in stored.keys() | asked.keys() if stored.get(key, ...) != asked.get(key, ...))


def _reads_users_files(cell: Cell) -> bool:
    """Return whether a run depends on the user's own config file, code or data."""
    base, _ = parse_settings(cell.flags)
    values = complete_recorded_values(cell.config())
    has_own_config = base is not None and base.partition(":")[0] not in SHIPPED
    has_code = any(user_code.needs_import(values[key], key) for key in CODE_KEYS)
    paths = [source.path for source in named_inputs(None, values)]
    return has_own_config or has_code or any(not path.startswith(LIBRARY_FOLDERS) for path in paths)


def _varying_keys(records: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the keys whose values differ between the dicts."""
    for key in sorted({key for record in records for key in record}):
        if len({repr(record[key]) for record in records if key in record}) > 1:
            yield key
