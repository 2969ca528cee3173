"""Converts checkpoints of earlier formats to the current one. The trainer reads and checks the files.

The current optimizer state is an optax chain that ends in a tracker, the `TrackFiniteState` that counts skipped
updates. Format 2 (version 0.2) has a `Note` in place of the tracker. Format 1 (version 0.1) has the bare optimizer
state without a chain, and that version's config keys. Parameters, statistics and moments are the same in all formats.

A record is a checkpoint's metadata, and a row holds the metrics of one logged step.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from crossover_jax.deprecated import config_keys

PyTree = Any
Record = dict[str, Any]
FORMATS = (1, 2)


class Note(NamedTuple):
    """Two counters in checkpoints of format 2, which differ after a skipped update."""

    count: np.ndarray  # int32: the number of all updates
    taken: np.ndarray  # float32: `count` after the last applied update


def migrated_record(record: Record, defaults: Mapping[str, Any], rows: Callable[[], Iterable[Record]]) -> Record:
    """Convert an old checkpoint's metadata to the current keys and meanings.

    The entries for format, leaves and checksums stay unchanged, since they describe the stored files.

    `defaults` are today's config values by dotted names, and `rows` reads the run's metrics.
    """
    if record["format"] == 1:
        record = _from_format_1(record, defaults, rows)
    config = _fill_defaults(record["config"], defaults)
    if "given" in config:  # an island's checkpoint has a second config under this key
        config["given"] = _fill_defaults(config["given"], defaults)
    return record | {"config": config}


def fill_later_entries(record: Mapping[str, Any]) -> Record:
    """Add the entries that a checkpoint or an export of an earlier release lacks."""
    config, best = record.get("config", {}), record.get("best")
    model = record.get("model", {"is_known": False})
    if model.get("roles") is None:  # version 0.7 used roles without storing them
        model = model | {"roles": None if config.get("given", config).get("roles_by_use") else {}}
    is_scored = best is not None and math.isfinite(best[1])  # version 0.4 kept a first score of NaN
    return {**record, "config": config, "model": model, "best": best if is_scored else None}


def migrated_rows(rows: list[Record], config: Mapping[str, Any]) -> list[Record]:
    """Add to a run's rows of metrics the language-model metrics that version 0.1 did not write."""
    if config.get("dataset.name") != "text":
        return rows
    tokens = config["dataset.sequence"]
    tokens_per_worker = tokens * config["batch_size"] / config["num_workers"]
    migrated = []
    for row in rows:
        if "wire_bytes_per_token" not in row:
            row = row | {
                "tokens_per_second": row["examples_per_second"] * tokens,
                "wire_bytes_per_token": row["wire_bytes_per_step"] / tokens_per_worker,
            }
            if "eval/mean/loss" in row:
                row["bits_per_byte"] = row["eval/mean/loss"] / math.log(2)
        migrated.append(row)
    return migrated


def stored_like(like: PyTree, number: int, is_tracker: Callable[[Any], bool]) -> PyTree:
    """Return the tree structure in which checkpoint format `number` stored the training state `like`.

    The leaves that the current format lacks are numpy arrays.
    """

    def stored(node: Any) -> Any:
        """Convert the state of the optimizer chain to its old structure, and leave other nodes unchanged."""
        if not _is_chain(node, is_tracker):
            return node
        *before, tracker = node
        if number == 1:
            return before[-1]
        shape = tracker.last_finite.shape
        return (*before, Note(np.zeros(shape, np.int32), np.zeros(shape, np.float32)))

    return jax.tree.map(stored, like, is_leaf=lambda node: _is_chain(node, is_tracker))


def migrated_state(stored: PyTree, like: PyTree, number: int, is_tracker: Callable[[Any], bool]) -> PyTree:
    """Convert a training state from checkpoint format `number` to the current structure, that of `like`.

    The leaves that the old format lacked are numpy arrays.
    """

    def migrated(node: Any, found: Any) -> Any:
        """Convert the restored node `found` to the structure of the current `node`."""
        if not _is_chain(node, is_tracker):
            return found
        *before, tracker = node
        if number == 1:
            before[-1] = found
            is_applied = np.ones(tracker.last_finite.shape, bool)
        else:
            *before, note = found
            is_applied = note.taken == note.count.astype(np.float32)
        return (*before, tracker._replace(last_finite=is_applied, total_notfinite=(~is_applied).astype(np.int32)))

    return jax.tree.map(migrated, like, stored, is_leaf=lambda node: _is_chain(node, is_tracker))


def _is_chain(node: Any, is_tracker: Callable[[Any], bool]) -> bool:
    """Return whether a node is the state of the trainer's optax chain: optional clipping, optimizer and tracker."""
    return type(node) is tuple and len(node) > 1 and is_tracker(node[-1])


def _fill_defaults(config: Record, defaults: Mapping[str, Any]) -> Record:
    """Fill in defaults for the keys that a stored config lacks."""
    config = {**defaults, **config}
    return config | config_keys.reset_unused_epochs(config, defaults)


def _from_format_1(record: Record, defaults: Mapping[str, Any], rows: Callable[[], Iterable[Record]]) -> Record:
    """Convert the config, provenance and best score in a checkpoint's metadata from format 1."""
    old = record["config"]
    config = {key: value for key, value in old.items() if key not in config_keys.DEFAULTS}
    config |= config_keys.translate_old_keys({**config_keys.DEFAULTS, **old})
    config |= config_keys.changed_meanings(config, defaults)
    best = record["best"]
    if config["dataset.name"] == "text":
        # The data's digest contains the split's name, as in text[train]:112:0a1b2c, so rename the split there too.
        config["data"] = re.sub(r"(?<=text\[).*?(?=\]:\d+:)", lambda name: config_keys.text_split(name[0]), old["data"])
        best = _best_by_bits(best, rows)
    rest = {key: value for key, value in record.items() if key != "made"}
    return rest | {"config": config, "provenance": record["made"] | {"data": config["data"]}, "best": best}


def _best_by_bits(best: list | None, rows: Callable[[], Iterable[Record]]) -> list | None:
    """Convert a language model's stored best score from accuracy to negative bits per byte.

    `best` is `[step, score]`. Current scores are negative, so none would ever beat an accuracy from format 1.
    """
    if best is None:
        return None
    step = best[0]
    for row in rows():
        if row["step"] == step and "eval/mean/loss" in row:
            return [step, -row["eval/mean/loss"] / math.log(2)]
    return [step, -8.0]  # that step's metrics are lost, so assume random guessing: 8 bits per byte
