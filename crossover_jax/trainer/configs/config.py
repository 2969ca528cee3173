"""The class of configs: a `ConfigDict` that knows the origin of each value.

Each key has a `Setting`: its value and its origin. In rising precedence, the origin is the key's default, a preset (a
config that ships with the package), an automatic choice, the stored run that is being resumed, or the user. A key is
"open" while its value is only a suggestion that the trainer may replace.

A plain assignment marks a value as the user's. The trainer's rules call `choose` instead, which remembers the replaced
setting. `as_given` can thus undo all automatic choices, so that they are made again after the user changes a key.
"""

import contextlib
import contextvars
import functools
import inspect
import pathlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

from ml_collections import ConfigDict, FieldReference

from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, OPTION_GROUPS, SHORT, keys_with
from crossover_jax.trainer.configs.values import expand_shorthand, typed
from crossover_jax.trainer.user_code import ObjectName

Origin = Literal["default", "preset", "chosen", "stored", "user"]
PRECEDENCE = ("default", "preset", "chosen", "stored", "user")
SIZES = keys_with(if_none="chosen")
GROUPS = {key.rpartition(".")[0] for key in DEFAULTS}  # excludes free-form groups such as `model.options`
_read_keys: contextvars.ContextVar[set[str] | None] = contextvars.ContextVar("read_keys", default=None)


class Setting(NamedTuple):
    """A value, and where it comes from."""

    value: Any
    origin: Origin = "user"
    is_open: bool = False  # only suggested: a stored run's value or a rule may replace it
    depth: int = 0  # of a user's value: 0 for flags, arguments and assignments, 1 for the file under them, and so on
    replaced: "Setting | None" = None  # what was there before a rule wrote this

    @property
    def rank(self) -> tuple[int, int]:
        """The setting's precedence: of two that contradict each other, the higher wins."""
        return PRECEDENCE.index(self.origin), -self.depth


class Basis(NamedTuple):
    """What a config was made from."""

    preset: str | None = None  # the shipped config
    is_automatic: bool = False  # whether --task, --model and --data have chosen it
    repeated: Mapping[str, Any] | None = None  # the values in the config.json of a run
    stored: Mapping[str, Any] = {}  # the values of the run that is resumed
    roles: Mapping[str, Any] = {}  # the resumed run's parameter roles, as in its record
    python_file: str | None = None  # the user's config file, with the argument of its `get_config`
    directory: str | None = None  # to which its paths are relative, if a stored run has completed the command
    stored_code: frozenset[str] = frozenset()  # the names of code that come from a run's files, not from the caller
    trusts_code: bool = False  # whether the caller has passed --trust_code
    is_sweep_cell: bool = False  # then it has the flags of all arms, also those that only others use


class Group(ConfigDict):
    """A nested group of config keys. An assignment converts the value to the key's type and marks it as the user's.

    Assigning a dict to one of the trainer's groups updates only the keys in that dict, and keeps the others.
    """

    _prefix: str | None = None  # the group's dotted path, such as "schedule."; None while `ConfigDict` fills a copy
    _settings: dict[str, Setting]  # origins only, without values; a key that is missing here is the user's
    _basis = Basis()

    def __init__(self, initial_dictionary: Any = None, *args: Any, prefix: str | None = None, **kwargs: Any):
        vars(self).update(_prefix=prefix or self._prefix, _settings={})
        super().__init__(initial_dictionary, *args, **kwargs)
        if isinstance(initial_dictionary, Group):
            self._take_origins(vars(initial_dictionary) | {"_prefix": self._prefix})

    def __getitem__(self, key: str) -> Any:
        if (read_keys := _read_keys.get()) is not None:
            read_keys.add(f"{self._prefix}{key}")
        return super().__getitem__(key)

    def __setitem__(self, key: str, value: Any) -> None:
        name = f"{self._prefix}{key}"
        is_option = (self._prefix or "").startswith(OPTION_GROUPS)
        if isinstance(value, dict | ConfigDict):
            if self._prefix is not None and not (isinstance(value, Group) and value._prefix == f"{name}."):
                if name in GROUPS and key in self and isinstance(self[key], Group):
                    self[key]._merge(value)
                    return
                value = Group(value, prefix=f"{name}.")
        elif (name in DEFAULTS or is_option) and not isinstance(value, FieldReference):
            value = typed(name, value)
        if isinstance(value, ObjectName) or (is_option and key not in self):
            with self.unlocked():  # the model or the algorithm checks the names of its options
                if key in self:
                    del self[key]  # otherwise `ConfigDict` would convert the `ObjectName` to a plain `str`
                super().__setitem__(key, value)
        else:
            super().__setitem__(key, value)
        self._settings.pop(key, None)

    def _merge(self, values: dict | ConfigDict) -> None:
        """Assign the given keys in this group of the config, and keep the values of the others."""
        fields = values.items(preserve_field_references=True) if isinstance(values, ConfigDict) else values.items()
        with self.unlocked():  # unknown keys are accepted here, and reported when the run starts
            for key, value in fields:
                self[key] = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ConfigDict) and self.eq_as_configdict(other)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._take_origins(state)

    def copy_and_resolve_references(self, visit_map: Any = None) -> Any:
        copy = super().copy_and_resolve_references(visit_map)
        copy._take_origins(vars(self))
        return copy

    def _take_origins(self, state: Mapping[str, Any]) -> None:
        """Copy the record of who set each key from another config's attributes."""
        self._settings.update(state.get("_settings", {}))
        vars(self).update({name: state[name] for name in ("_prefix", "_basis") if name in state})


class Config(Group):
    """The config of a run.

    >>> config = Config({"inner": {"fsdp": 1}})
    >>> config.leave_open("inner.fsdp")
    >>> choose(config, "inner.fsdp", 4)
    >>> config.origin("inner.fsdp"), as_given(config).inner.fsdp
    ('chosen', 1)
    >>> config.inner.fsdp = 4
    >>> config.origin("inner.fsdp"), as_given(config).inner.fsdp
    ('user', 4)
    """

    _prefix = ""

    def __setitem__(self, key: str, value: Any) -> None:
        is_short = SHORT.get(key, key) != key and self.is_locked and not isinstance(value, dict | ConfigDict)
        if is_short and (key not in self or isinstance(self[key], ConfigDict)):  # else a user's own key has that name
            self.update_from_flattened_dict(dict(expand_shorthand(key, value)))
        else:
            super().__setitem__(key, value)

    def origin(self, key: str) -> Origin:
        """Who has set the dotted `key`: "default", "preset", "user", "stored" or "chosen"."""
        return setting(self, key).origin

    def suggest(self, key: str, value: Any) -> None:
        """Set the dotted `key` to a value that the trainer or a resumed run may override."""
        put(self, key, Setting(value, "preset", is_open=True))

    def leave_open(self, *keys: str) -> None:
        """Let the trainer or a resumed run override the present values of the dotted `keys`."""
        for key in keys:
            self.suggest(key, self[key])


def preset(get_config: Callable[..., ConfigDict]) -> Callable[..., ConfigDict]:
    """Decorate a built-in `get_config`, so that its values count as a preset's and not as the user's."""

    @functools.wraps(get_config)
    def marked(*args: Any, **kwargs: Any) -> ConfigDict:
        with recording_reads():  # keeps these reads out of any enclosing recording
            config = get_config(*args, **kwargs)
            for key, value in given_values(config).items():
                put(config, key, Setting(value, "preset"))
        set_basis(config, preset=pathlib.Path(inspect.getfile(get_config)).stem)
        return config

    return marked


@contextlib.contextmanager
def recording_reads() -> Iterator[set[str]]:
    """Collects the dotted keys that the block reads from any config."""
    token = _read_keys.set(read_keys := set())
    try:
        yield read_keys
    finally:
        _read_keys.reset(token)


def basis(config: ConfigDict) -> Basis:
    """Return the preset, file and stored run from which the config was made."""
    return vars(config).get("_basis", Basis())


def set_basis(config: ConfigDict, **fields: Any) -> None:
    """Update the record of the preset, file and stored run from which the config was made."""
    vars(config).update(_basis=basis(config)._replace(**fields))


def setting(config: ConfigDict, key: str) -> Setting:
    """Return the value and origin of a dotted key. All values of a plain `ConfigDict` are the user's."""
    path, _, name = key.rpartition(".")
    group = functools.reduce(_subgroup, path.split("."), config) if path else config
    if not isinstance(group, ConfigDict):
        return Setting(ABSENT)
    value = group[name] if name in group else ABSENT  # noqa: SIM401  # `get` searches for similar names
    return vars(group).get("_settings", {}).get(name, Setting(None))._replace(value=value)


def _subgroup(group: Any, name: str) -> Any:
    return group.get(name) if isinstance(group, ConfigDict) else None


def settings(config: ConfigDict, prefix: str = "") -> dict[str, Setting]:
    """Flatten the config into each dotted key's value and origin.

    An option that a rule has dropped has the value `ABSENT`.
    """
    dropped = [name for name, entry in vars(config).get("_settings", {}).items() if entry.replaced]
    by_key = {}
    for name in dict.fromkeys([*config, *dropped]):
        entry = setting(config, name) if isinstance(name, str) else Setting(config[name])
        is_group = isinstance(entry.value, ConfigDict)
        by_key |= settings(entry.value, f"{prefix}{name}.") if is_group else {f"{prefix}{name}": entry}
    return by_key


def put(config: ConfigDict, key: str, entry: Setting) -> None:
    """Set the value and origin of a dotted key. The value `ABSENT` removes the key."""
    name, _, rest = key.partition(".")
    if name not in config and (rest or entry.value is not ABSENT):
        with config.unlocked():
            config[name] = {} if rest else entry.value
    elif name in config and not rest and entry.value is ABSENT:
        with config.unlocked():
            del config[name]
    elif name in config and not rest and config[name] is not entry.value:
        config[name] = entry.value
    if rest:
        put(config[name], rest, entry)
    elif isinstance(config, Group):
        config._settings[name] = entry._replace(value=None)


def choose(config: ConfigDict, key: str, value: Any, origin: Origin = "chosen") -> None:
    """Set a key to an automatically chosen value, and remember the old one for `undo`.

    The key is then no longer open. The caller must check that it may be replaced.
    """
    present = setting(config, key)
    if present.is_open or present.value != value:
        put(config, key, Setting(value, origin, replaced=present.replaced or present))


def undo(config: ConfigDict, keys: Iterable[str]) -> None:
    """Restore the values that these keys had before the trainer chose others."""
    for key in keys:
        if replaced := setting(config, key).replaced:
            put(config, key, replaced)


def as_given(config: ConfigDict) -> ConfigDict:
    """Return a copy of the config with all automatically chosen values undone."""
    config = config.copy_and_resolve_references()
    undo(config, [key for key, entry in settings(config).items() if entry.replaced])
    return config


def as_stored(plain: ConfigDict) -> Config:
    """Return a stored run's plain config as one whose reads are recorded, and of which the user has set nothing."""
    config = Config(plain)
    for key, entry in settings(config).items():
        put(config, key, Setting(entry.value, "stored"))
    set_basis(config, **basis(plain)._asdict())
    return config


def given_values(config: ConfigDict) -> dict[str, Any]:
    """Return the values that the user has set, by dotted key, even if the trainer has replaced them."""
    originals = {key: entry.replaced or entry for key, entry in settings(config).items()}
    return {key: entry.value for key, entry in originals.items() if entry.origin == "user"}


def begin_layer(config: ConfigDict) -> None:
    """Lower the precedence of the user's current settings, so that later ones win, as flags do over a file."""
    for name, value in config.items():
        if isinstance(value, ConfigDict):
            begin_layer(value)
        elif isinstance(config, Group) and isinstance(name, str):
            undo(config, [name])
            if (entry := setting(config, name)).origin == "user":
                config._settings[name] = entry._replace(value=None, depth=entry.depth + 1)


def is_given(config: ConfigDict, key: str) -> bool:
    """Whether the user has set the dotted `key`. The plain `ConfigDict` of a checkpoint's record does not tell."""
    return isinstance(config, Group) and setting(config, key).origin == "user"


def is_open(config: ConfigDict, key: str) -> bool:
    """Whether the trainer has yet to choose the dotted `key`: its value is only suggested, or a size that is None."""
    entry = setting(config, key)
    return entry.is_open or (key in SIZES and entry.value is None)


def with_values(config: ConfigDict, values: Mapping[str, Any]) -> ConfigDict:
    """Return a copy in which the trainer has chosen these values, by their dotted keys."""
    config = config.copy_and_resolve_references()
    for key, value in values.items():
        choose(config, key, value)
    return config
