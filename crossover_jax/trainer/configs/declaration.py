"""Defines `Key`, the declaration of a config key, with its validity check and conditions. `keys.py` lists the keys."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

ABSENT: Any = ...  # stands for the value of a key that a config or a record does not have


class Check(NamedTuple):
    """A validity test for a key's value, with the requirement in words for error messages. None is not tested."""

    requirement: str
    holds: Callable[[Any], bool]
    choices: tuple[str, ...] = ()


class Reader(NamedTuple):
    """A condition that a run must meet for a key to have any effect.

    Attributes:
      description: names the runs that meet the condition, as in "a run with --lora".
      cause: the config key that decides, or a fact about the run from `collect_run_facts`.
      reads: whether a run with this value of `cause` reads the key.
      is_strict: whether a non-default value is an error in other runs, instead of a warning.
    """

    description: str
    cause: str
    reads: Callable[[Any], bool] = bool
    is_strict: bool = False


@dataclasses.dataclass(frozen=True)
class Key:
    """All that the trainer knows of a config key.

    Attributes:
      name: the dotted name, as written after `--config.`.
      default: its value, or its type if the default is None. `ABSENT` for an option that only some models take.
      help: its meaning, for the reference.
      check: what its value must be.
      read_by: the conditions that must all hold for the key to have an effect.
      follows: the keys that this one depends on. If one changes, this key's stored value is discarded and chosen anew.
      if_none: whether None is refused, turns something off, or leaves the value to the trainer.
      is_open: whether the default is only a suggestion. A rule may replace it, and a stored run keeps its own value.
      on_resume: whether it must be the "same", is "free" to differ, or may differ with a "resize" (--resume_workers).
      is_layout: whether a resume on other devices chooses it anew.
      is_exchange: whether --link chooses it.
      scope: where the value may differ. "host": between hosts. "site": between islands. "run": nowhere, and an island
        that joins copies it. "terms": nowhere, and islands that differ refuse to connect.
    """

    name: str
    default: Any
    help: str
    check: Check | None = None
    read_by: tuple[Reader, ...] = ()
    follows: tuple[str, ...] = ()
    if_none: Literal["refused", "off", "chosen"] = "refused"
    is_open: bool = False
    on_resume: Literal["same", "free", "resize"] = "same"
    is_layout: bool = False
    is_exchange: bool = False
    scope: Literal["host", "site", "run", "terms"] = "run"

    @property
    def value_type(self) -> type:
        return self.default if isinstance(self.default, type) else type(self.default)

    @property
    def default_value(self) -> Any:
        return None if isinstance(self.default, type) else self.default

    @property
    def is_optional(self) -> bool:
        return self.default_value is None or self.if_none != "refused"

    def accepts(self, value: Any) -> bool:
        """Whether `value` passes this key's validity check. None always passes."""
        return self.check is None or value is None or self.check.holds(value)

    def unmet_readers(self, run: Mapping[str, Any]) -> list[Reader]:
        """List the unmet conditions because of which this key has no effect in a run.

        `run` holds config values and facts about the run. A condition whose `cause` is missing from it counts as met.
        """
        return [reader for reader in self.read_by if reader.cause in run and not reader.reads(run[reader.cause])]


def one_of(*choices: str) -> Check:
    """Build a check that a config value is one of `choices`."""
    return Check(f"one of {', '.join(choices)}", lambda value: value in choices, choices)


def group(choice: str, prefix: str, *keys: Key, read_by: tuple[Reader, ...] = ()) -> list[Key]:
    """Prefix the keys of one algorithm, optimizer or schedule, and make them apply only if it is selected.

    For example, the keys with the `prefix` "schedule.cosine" apply if the key `choice`, "schedule.decay", is "cosine".
    """
    name = prefix.rpartition(".")[2]
    reader = Reader(f"a run with --config.{choice}={name}", choice, lambda value: value == name, is_strict=True)
    readers = (reader, *read_by)
    return [dataclasses.replace(key, name=f"{prefix}.{key.name}", read_by=readers + key.read_by) for key in keys]
