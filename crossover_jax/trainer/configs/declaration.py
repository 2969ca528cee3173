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
      description: names the runs that meet the condition, as in "a run with --data".
      cause: the config key that decides, or a fact about the run from `collect_run_facts`.
      reads: whether a run with this value of `cause` reads the key.
      is_strict: whether a non-default value is an error in other runs, instead of a warning.
    """

    description: str
    cause: str
    reads: Callable[[Any], bool] = bool
    is_strict: bool = False

    @classmethod
    def of_choice(cls, choice: str, name: str) -> "Reader":
        """Make the condition that the key `choice`, such as "optimizer", has the value `name`."""
        return cls(f"a run with --config.{choice}={name}", choice, lambda value: value == name, is_strict=True)


@dataclasses.dataclass(frozen=True)
class Key:
    """All that the trainer knows of a config key.

    Attributes:
      name: the dotted name, as written after `--config.`.
      value_type: to which its values are converted.
      default: its value, or `ABSENT` for an option that only some models take.
      help: its meaning, for the reference.
      check: what its value must be.
      read_by: the conditions that must all hold for the key to have an effect.
      follows: the keys that this one depends on. If one changes, this key's stored value is discarded and chosen anew.
      takes_none: whether a run may have the value None.
      is_size: whether a request may have None, which the trainer then replaces by a number.
      is_open: whether the default is only a suggestion. A rule may replace it, and a stored run keeps its own value.
      is_placeholder: whether new runs replace the default as a rule, so that another stored value is no news.
      on_resume: whether it must be the "same", is "free" to differ, or may differ with a "resize" (--resume_workers).
      is_layout: whether a resume on other devices chooses it anew.
      is_exchange: whether --link chooses it.
      scope: what the value describes. "host": one host, so hosts may differ. "site": the devices, files or logs of the
        place where a command runs. "run": the training itself.
    """

    name: str
    value_type: type
    default: Any
    help: str
    check: Check | None = None
    read_by: tuple[Reader, ...] = ()
    follows: tuple[str, ...] = ()
    takes_none: bool = False
    is_size: bool = False
    is_open: bool = False
    is_placeholder: bool = False
    on_resume: Literal["same", "free", "resize"] = "same"
    is_layout: bool = False
    is_exchange: bool = False
    scope: Literal["host", "site", "run"] = "run"

    @property
    def is_optional(self) -> bool:
        return self.takes_none or self.is_size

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
