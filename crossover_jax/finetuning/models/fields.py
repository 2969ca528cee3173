"""Reads and validates the fields of a JSON config, and tracks which were read, so that unknown ones can be refused."""

import json
import math
from collections.abc import Collection, Mapping
from typing import Any, NoReturn

from crossover_jax.trainer.limits import MAX_WIDTH


class Fields:
    """A validating reader of a JSON object. `source` names it in errors. A null field counts as absent."""

    def __init__(self, values: Mapping[str, Any], source: str):
        self.values = values
        self.source = source
        self._unread = {name for name, value in values.items() if value is not None}

    def get(self, name: str, default: Any = None) -> Any:
        """Return a field's value or the default, and mark the field as read."""
        self._unread.discard(name)
        value = self.values.get(name)
        return default if value is None else value

    def integer(self, name: str, default: int | None = None, *, least: int = 1) -> int:
        """Read a field that must be an integer of at least `least`."""
        value = self.get(name, default)
        if type(value) is not int or value < least:
            self.refuse(name, f"an integer of at least {least}")
        return value

    def size(self, name: str, default: int | None = None, *, most: int = MAX_WIDTH) -> int:
        """Read a field that must be a positive integer of at most `most`."""
        value = self.integer(name, default)
        if value > most:
            self.refuse(name, f"at most {most:,}", "correct the file")
        return value

    def positive(self, name: str, default: float | None = None) -> float:
        """Read a field that must be a positive, finite number."""
        value = self.get(name, default)
        if type(value) not in (int, float) or not 0 < value < math.inf:
            self.refuse(name, "a positive number")
        return float(value)

    def fraction(self, name: str, default: float) -> float:
        """Read a field that must be a number in [0, 1)."""
        value = self.get(name, default)
        if type(value) not in (int, float) or not 0 <= value < 1:
            self.refuse(name, "a number from 0 to below 1")
        return float(value)

    def switch(self, name: str, default: bool) -> bool:
        """Read a field that must be a boolean."""
        value = self.get(name, default)
        if not isinstance(value, bool):
            self.refuse(name, "true or false")
        return value

    def choice(self, name: str, choices: Collection[str], default: str | None = None) -> str:
        """Read a field that must be one of `choices`."""
        value = self.get(name, default)
        if not isinstance(value, str) or value not in choices:
            self.refuse(name, f"one of {', '.join(choices)}", "no other is implemented")
        return value

    def nested(self, name: str) -> "Fields":
        """Return a reader of a nested object, which is empty if the field is absent."""
        values = self.get(name, {})
        if not isinstance(values, dict):
            self.refuse(name, "an object")
        return Fields(values, f"`{name}` of {self.source}")

    def require(self, name: str, value: Any) -> None:
        """Raise `ValueError` if the field is present with another value."""
        if self.get(name, value) != value:
            self.refuse(name, f"{json.dumps(value)} or absent", "nothing else is implemented")

    def skip(self, names: Collection[str]) -> None:
        """Mark these fields as read, without checking them."""
        self._unread -= set(names)

    @property
    def unread(self) -> list[str]:
        """The names of the fields that nothing has read yet."""
        return sorted(self._unread)

    def refuse_unread(self, advice: str) -> None:
        """Raise `ValueError` if the object has fields that nothing has read."""
        if self.unread:
            names = ", ".join(f"`{name}`" for name in self.unread)
            raise ValueError(f"{self.source} sets {names}, which is not implemented: {advice}.")

    def refuse(self, name: str, requirement: str, advice: str = "") -> NoReturn:
        """Raise a `ValueError` that gives the field, its value and the requirement."""
        value = json.dumps(self.values.get(name), default=repr)
        if len(value) > 80:
            value = value[:77] + "..."
        end = f": {advice}." if advice else "."
        raise ValueError(f"`{name}` in {self.source} must be {requirement}, got {value}{end}")
