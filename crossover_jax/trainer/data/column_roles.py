"""Parses `config.dataset.columns`, by which a user gives the columns of a table roles such as text or label."""

import json
import re
from collections.abc import Collection, Mapping

from crossover_jax.trainer.quoting import for_shell

IGNORE = "ignore"  # a role in every kind of data
OTHERS = "*"  # stands for all columns that would be unused


def parse(setting: str | None, roles: Collection[str]) -> dict[str, str]:
    """Parse COLUMN=ROLE pairs or JSON into a dict from normalized column names to roles. Raises `ValueError`.

    >>> parse("Body=text, id=ignore", ["text"])
    {'body': 'text', 'id': 'ignore'}
    >>> parse('{"a, b": "text", "*": "ignore"}', ["text"])
    {'a, b': 'text', '*': 'ignore'}
    """
    allowed = [*roles, IGNORE]
    mapping = {}
    for given_column, given_role in _parse_column_role_pairs(setting or ""):
        column = normalize_name(given_column)
        role = normalize_name(given_role)
        if role not in allowed:
            advice = f"write {given_role}={column}" if column in allowed else "take one of those"
            raise ValueError(
                f"`config.dataset.columns` must give each column one of the roles {', '.join(allowed)}, got "
                f"{given_column}={given_role}: {advice}."
            )
        if column in mapping:
            raise ValueError(f"`config.dataset.columns` must name a column once, got `{column}` twice: remove one.")
        if column == OTHERS and role != IGNORE:
            raise ValueError(f"`config.dataset.columns` can only ignore `*`, got *={role}: name those columns.")
        mapping[column] = role
    return mapping


def as_flag(mapping: Mapping[str, str]) -> str:
    """Format the flag that gives columns these roles, quoted for a shell.

    >>> print(as_flag({"id": "ignore"}), as_flag({"a, b": "text"}))
    --config.dataset.columns=id=ignore --config.dataset.columns='{"a, b": "text"}'
    """
    setting = ",".join(f"{column}={role}" for column, role in mapping.items())
    if any(re.search("[,{]", column) or not column.isprintable() for column in mapping):
        setting = json.dumps(mapping)
    return f"--config.dataset.columns={for_shell(setting)}"


def normalize_name(column: str) -> str:
    """Lower-case a column's name and strip the spaces around it."""
    return column.strip(" \t\n\xa0\ufeff").lower()


def _parse_column_role_pairs(setting: str) -> list[tuple[str, str]]:
    malformed = ValueError(
        f"`config.dataset.columns` must be pairs COLUMN=ROLE with commas between them, or a JSON object, got "
        f"{setting!r}: write, for example, id=ignore,notes=ignore."
    )
    if setting.lstrip().startswith("{"):
        try:
            return [(column, str(role)) for column, role in json.loads(setting).items()]
        except ValueError:
            raise malformed from None
    pairs = []
    for part in filter(str.strip, setting.split(",")):
        pair = re.fullmatch(r"(.*)[=:](.*)", part.strip())
        if pair is None:
            raise malformed
        pairs.append((pair[1], pair[2]))
    return pairs
