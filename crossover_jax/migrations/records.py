"""Converts the JSON metadata of checkpoints and exports, which is called a record, and a run's rows of metrics."""

import json
import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from crossover_jax.migrations.configs import migrate_config, migrate_whole_config
from crossover_jax.migrations.first_config import migrate_first_config

Json = dict[str, Any]


def migrate_record(stored: Mapping[str, Any], read_rows: Callable[[], Iterable[Json]] = list) -> Json:
    """Return a record of any release with today's entries. `read_rows` reads the run's metrics, if they are needed.

    The entries for format, leaves and checksums stay, since they describe the stored files.
    """
    record = _from_format_1(stored, read_rows) if stored.get("format") == 1 else dict(stored)
    config = record["config"] = migrate_whole_config(record.get("config", {}))
    if "given" in config:  # an island's checkpoint has the whole run's config under this key
        config["given"] = migrate_whole_config(config["given"], is_island=True)
    if "clock" in record:  # up to version 0.13, only this entry told an island's checkpoint
        record.setdefault("written_by", "an island")
    if record.get("given_values") is not None:
        record["given_values"] = migrate_config(record["given_values"])
    record.setdefault("project", {"directory": record.get("directory")})
    model = record.get("model", {"is_known": False})
    record["model"] = model | {"roles": model.get("roles") or _find_muons_matrices(record)}
    if stored.get("format") == 3 or stored.get("config", {}).get("dataset.reader_version") == 1:
        record["model"]["scales_pixels"] = False  # version 0.3 did not, which the digest of images does not show
    if record.get("best") and not math.isfinite(record["best"][1]):  # version 0.4 kept a first score of NaN
        record["best"] = None
    return record


def read_card(readme: str) -> Json | None:
    """Return the record of an export without a training.json. Up to version 0.9, its card had the whole config."""
    found = re.search(r'```json\n(.*"model.name".*?)```\s+The data were ([^\n]*)\.\n', readme, re.DOTALL)
    return None if found is None else {"config": json.loads(found[1]) | {"data": found[2]}}


def migrate_rows(rows: list[Json], config: Mapping[str, Any]) -> list[Json]:
    """Add to a run's rows of metrics the language-model metrics that version 0.1 did not write."""
    if config.get("dataset.name") != "text" or any("clock" in row for row in rows):  # islands log other metrics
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


def _find_muons_matrices(record: Json) -> dict[str, str]:
    """Read off the state which weights Muon updates. Up to version 0.7, records had no roles.

    The state shows neither the axes of matrices nor which weights decay, so these roles are kinds alone.
    """
    if record["config"].get("optimizer") != "muon":
        return {}
    moment = re.compile(r".*?/inner_states/(muon|adam)/inner_state/(?:0/)?(?:mu|trace)/(.*)")
    matches = filter(None, map(moment.fullmatch, record.get("leaves", {})))
    return {match[2]: "matrix" if match[1] == "muon" else "head" for match in matches}


def _from_format_1(stored: Mapping[str, Any], read_rows: Callable[[], Iterable[Json]]) -> Json:
    """Convert the config, the provenance and the best score."""
    config, best = migrate_first_config(stored["config"]), stored["best"]
    if config["dataset.name"] == "text" and best is not None:
        # The score was the accuracy, which no negative bits per byte would beat. If the step's metrics are lost, assume
        # random guessing.
        losses = [row["eval/mean/loss"] for row in read_rows() if row["step"] == best[0] and "eval/mean/loss" in row]
        best = [best[0], -losses[0] / math.log(2) if losses else -8.0]
    return {**stored, "config": config, "provenance": stored["made"] | {"data": config["data"]}, "best": best}
