"""Defines `Section`, a frozen group of settings whose class declares its keys and their types."""

import contextlib
import contextvars
import typing
from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple, NoReturn

from crossover_jax.trainer.configs.declaration import ABSENT, Check, Key, Reader

Origin = Literal["default", "preset", "chosen", "stored", "user"]
PRECEDENCE = typing.get_args(Origin)
_read_keys: contextvars.ContextVar[set[str] | None] = contextvars.ContextVar("read_keys", default=None)


class Setting(NamedTuple):
    """A value, and where it comes from."""

    value: Any
    origin: Origin = "user"
    is_open: bool = False  # only suggested: a stored run's value or a rule may replace it
    depth: int = 0  # of a user's value: 0 for flags, arguments and assignments, 1 for the file under them, and so on

    @property
    def rank(self) -> tuple[int, int]:
        """The setting's precedence: of two that contradict each other, the higher wins."""
        return PRECEDENCE.index(self.origin), -self.depth


class Anchor(NamedTuple):
    """The point from which the learning rate's schedule goes on, after it has been changed in a run."""

    step: int
    factor: float  # the rate at that step, as a fraction of the peak
    warmup_end: int  # a later step if the warm-up was not over, and else the same


class Basis(NamedTuple):
    """What a config was made from."""

    preset: str | None = None  # the shipped config
    is_automatic: bool = False  # whether --task, --model and --data have chosen it
    repeated: Mapping[str, Any] | None = None  # the values in the config.json of a run
    stored: Mapping[str, Any] = {}  # the values of the run that is resumed
    is_unchanged: bool = False  # whether that run goes on with all of them, so that nothing is left to choose
    roles: Mapping[str, Any] = {}  # the resumed run's parameter roles, as in its record
    anchor: Anchor | None = None  # None: the schedule is still that of the first step
    python_file: str | None = None  # the user's config file, with the argument of its `get_config`
    directory: str | None = None  # to which its paths are relative, if a stored run has completed the command
    stored_code: frozenset[str] = frozenset()  # the names of code that come from a run's files, not from the caller
    trusts_code: bool = False  # whether the caller has passed --trust_code
    shares_flags: bool = False  # whether its flags were written for several runs, so that it may not read them all


class Section(Mapping[str, Any]):
    """A read-only view of the settings whose dotted keys begin with `prefix`.

    A declared key is an attribute. Any key, also one that a user's config file has added, is an item.
    """

    entries: Mapping[str, Setting]  # of the whole plan, by dotted keys
    prefix: str

    def __init__(self, entries: Mapping[str, Setting], prefix: str = ""):
        vars(self).update(entries=entries, prefix=prefix)

    def __getitem__(self, key: str) -> Any:
        name, _, rest = key.partition(".")
        path = self.prefix + name
        note_read(path)
        declared = getattr(type(self), name, None)
        if isinstance(declared, Field) and declared.section is not None:
            value = declared.section(self.entries, f"{path}.")
        elif (value := self.entries.get(path, Setting(ABSENT)).value) is ABSENT:
            value = Options(self.entries, f"{path}.")
            if not value:
                raise KeyError(path)
        elif rest:
            raise KeyError(self.prefix + key)
        return value[rest] if rest else value

    def __iter__(self) -> Iterator[str]:
        keys = [key for key, entry in self.entries.items() if key.startswith(self.prefix) and entry.value is not ABSENT]
        return iter(dict.fromkeys(key.removeprefix(self.prefix).partition(".")[0] for key in keys))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __setattr__(self, name: str, value: Any) -> NoReturn:
        raise AttributeError(f"`config.{self.prefix}{name}` is frozen: `derive` makes a copy with other values.")

    def to_dict(self) -> dict[str, Any]:
        return {name: value.to_dict() if isinstance(value, Section) else value for name, value in self.items()}


class Options(Section):
    """A group with free-form keys, which the model, the algorithm or the optimizer checks."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name not in self:
            raise AttributeError(name)
        return self[name]


class Field:
    """An attribute of a `Section`, with the arguments of its `Key`. That of a nested group has its class too."""

    def __init__(self, section: type[Section] | None = None, **declaration: Any):
        self.section, self.declaration = section, declaration

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, section: Section | None, owner: type) -> Any:
        return self if section is None else section[self.name]


def key(default: Any, help: str, check: Check | None = None, read_by: tuple[Reader, ...] = (), **fields: Any) -> Any:
    """Declare a key, whose name and type are those of the attribute. `Key` explains the arguments."""
    return Field(default=default, help=help, check=check, read_by=read_by, **fields)


def group(section: type[Section], *, choice: str | None = None, read_by: tuple[Reader, ...] = (), **fields: Any) -> Any:
    """Declare a nested group. With a `choice`, such as "optimizer", it applies only if that key is the group's name."""
    return Field(section, choice=choice, read_by=read_by, **fields)


def list_keys(section: type[Section], prefix: str = "", read_by: tuple[Reader, ...] = ()) -> Iterator[Key]:
    """Yield the keys that a section and its groups declare, with their dotted names."""
    for name, hint in typing.get_type_hints(section).items():
        field = getattr(section, name, None)
        if not isinstance(field, Field):
            continue
        declared = field.declaration | {"read_by": read_by + field.declaration["read_by"]}
        if field.section is None:
            value_type, *others = typing.get_args(hint) or [hint]
            declared.setdefault("takes_none", bool(others))
            yield Key(prefix + name, value_type, **declared)
            continue
        if choice := declared["choice"]:
            declared["read_by"] = (Reader.of_choice(choice, name), *declared["read_by"])
        if issubclass(field.section, Options):
            yield Key(prefix + name, dict, {}, declared["help"])
        yield from list_keys(field.section, f"{prefix}{name}.", declared["read_by"])


@contextlib.contextmanager
def recording_reads() -> Iterator[set[str]]:
    """Collects the dotted keys that the block reads from any config."""
    token = _read_keys.set(read_keys := set())
    try:
        yield read_keys
    finally:
        _read_keys.reset(token)


def note_read(key: str) -> None:
    if (read_keys := _read_keys.get()) is not None:
        read_keys.add(key)
