"""Reads the progress and results of a cell, which is one run of a sweep.

All of it comes from the run's folder, so it does not matter whether the sweep or a scheduler has trained the run.
"""

import json
import pathlib
import re
import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

from crossover_jax.commands.screens import PROGRAM
from crossover_jax.migrations.configs import migrate_config, migrate_origins
from crossover_jax.trainer.files.workdir import CONFIG, DIVERGED, FINISHED, METRICS, ORIGINS, STATUS, Row, read_rows
from crossover_jax.trainer.quoting import for_shell
from crossover_jax.trainer.settings.origins import list_given_values

SHOWN_CHARACTERS = 600  # of the error that has ended a cell


class Cell(NamedTuple):
    """One run of `crossover-jax train`."""

    name: str
    flags: tuple[str, ...]  # all but --workdir
    workdir: pathlib.Path

    @property
    def log(self) -> pathlib.Path:
        """The path of the file with the output of the run's latest start."""
        return self.workdir.with_name(f"{self.workdir.name}.log")

    def command(self, *more_flags: str) -> str:
        """Return the shell command that trains this run."""
        return " ".join(map(for_shell, (PROGRAM, "train", *self.flags, *more_flags)))

    def status(self) -> dict[str, Any]:
        """Read the run's status.json, which is empty before its first step."""
        return read_json(self.workdir / STATUS)

    def config(self) -> dict[str, Any]:
        """Read the run's config.json, which is empty before the run starts."""
        return migrate_config(read_json(self.workdir / CONFIG))

    def has_ended(self) -> bool:
        """Return whether the run has finished or diverged. Either is final: a rerun would end alike."""
        return self.status().get("outcome") in (FINISHED, DIVERGED)

    def is_finished(self) -> bool:
        return self.status().get("outcome") == FINISHED

    def rows(self) -> list[Row]:
        """Read all records of the run's metrics.jsonl."""
        return read_rows(self.workdir, sys.maxsize) if (self.workdir / METRICS).exists() else []

    def kept_row(self) -> Row:
        """Return the metrics of a finished run's best model with early stopping, and else of its last."""
        rows = self.rows()
        best = (self.status().get("history") or {}).get("best")
        if not best or not self.has_early_stopping():
            return rows[-1]
        # `best` is an `Evaluation` stored as a list, whose first item is the step.
        return next((row for row in rows if row["step"] == best[0]), rows[-1])

    def has_early_stopping(self) -> bool:
        return self.config().get("early_stopping") is not None

    def printed_lines(self) -> list[str]:
        """Read the lines that the run has written to stdout and stderr."""
        return self.log.read_text(errors="replace").splitlines() if self.log.exists() else []

    def error(self) -> str:
        """Return the last error message in the run's log, or "" if there is none."""
        errors = [line for line in self.printed_lines() if re.match(r"error: |[\w.]+(Error|Exception)\b", line)]
        return errors[-1].removeprefix("error: ")[:SHOWN_CHARACTERS] if errors else ""


class Start(NamedTuple):
    """The settings with which a run began, before the trainer chose any, by today's keys."""

    preset: str | None
    values: dict[str, Any]
    preset_keys: set[str]
    given: dict[str, Any]  # the values that the user has set
    by_flags: dict[str, Any]  # those of them that no config file has set
    retired_keys: list[str]  # which the user had set to something that can no longer be set

    @classmethod
    def of(cls, stored: Mapping[str, Any]) -> "Start":
        """Make it from the content of an origins.json."""
        origins = migrate_origins(stored)
        originals = {key: entry.get("replaced", entry) for key, entry in origins["keys"].items()}
        given = list_given_values(origins)
        return cls(
            preset=origins["preset"],
            values={key: entry.get("value") for key, entry in originals.items()},
            preset_keys={key for key, entry in originals.items() if entry["origin"] == "preset"},
            given=given,
            by_flags={key: value for key, value in given.items() if not originals[key].get("depth")},
            retired_keys=[
                key for key, x in list_given_values(stored).items() if [*migrate_config({key: x}).values()] != [x]
            ],
        )


def read_start(workdir: pathlib.Path) -> Start | None:
    """Read the settings with which a run began, or return None if it has no origins.json."""
    origins = read_json(workdir / ORIGINS)
    return Start.of(origins) if "keys" in origins else None


def read_json(path: pathlib.Path) -> dict[str, Any]:
    """Read a JSON file of a run, or return {} if it is missing or damaged."""
    try:
        return json.loads(path.read_text())
    except (FileNotFoundError, ValueError):  # a power cut may leave invalid JSON; the next start rewrites it
        return {}


def folder_name(name: str) -> str:
    """Convert a name to one that is safe in any file system and shell.

    >>> folder_name("my/rule.py:make alpha=0.1")
    'my-rule.py-make-alpha-0.1'
    """
    return re.sub(r"[^\w.]+", "-", name, flags=re.ASCII).strip("-.")[:100]
