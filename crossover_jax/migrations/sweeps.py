"""Converts a sweep's stored plan. Its cells are ordinary runs."""

import ast
import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from crossover_jax.migrations.configs import migrate_config


def migrate_plan(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a sweep.json in today's form. The arms keep their folders."""
    plan = {**content, "arms": list(map(_migrate_arm, content["arms"]))}
    return plan | {"format": 2} if plan["format"] == 1 else plan


def _migrate_arm(arm: Mapping[str, Any]) -> dict[str, Any]:
    """Add the names of folders that earlier plans only implied, and translate the flags."""
    name = re.sub(r"[^\w.]+", "-", arm["name"], flags=re.ASCII).strip("-.")[:100] or "arm"
    digest = hashlib.sha256(repr(arm["validation_flags"]).encode()).hexdigest()[:12]
    flags = {field: list(_migrate_flags(arm[field])) for field in ("flags", "validation_flags")}
    return {"folder": f"{name}-{arm['digest']}", "validation_digest": digest, **arm, **flags}


def _migrate_flags(flags: Sequence[str]) -> Iterator[str]:
    """Yield today's flags. A value that stays keeps its spelling.

    >>> list(_migrate_flags(["--config.differences=true", "--config.task_version=2"]))
    ['--config.relative=true']
    """
    for flag in flags:
        name, _, text = flag.partition("=")
        if name == "--config":
            yield flag
            continue
        try:
            stored = ast.literal_eval(text)
        except (ValueError, SyntaxError):  # a plain word
            stored = text
        for key, value in migrate_config({name.removeprefix("--config."): stored}).items():
            yield f"--config.{key}={text if value == stored else value}"
