"""A config, which users write, and its conversion to the frozen `Plan`, which the trainer reads.

Each key has a `Setting`: its value and its origin. In rising precedence, the origin is the key's default, a preset (a
config that ships with the package), an automatic choice, the stored run that is being resumed, or the user. A key is
"open" while its value is only a suggestion that the trainer may replace.

A `Config` is a `ConfigDict` in which an assignment marks a value as the user's. The trainer never changes it: its rules
return new plans, each of which keeps the config's settings as its `request`.
"""

import functools
import inspect
import pathlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ml_collections import ConfigDict, FieldReference

from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, OPTION_GROUPS, SHORT, Plan, keys_with
from crossover_jax.trainer.configs.section import Basis, Origin, Section, Setting, note_read, recording_reads
from crossover_jax.trainer.configs.values import expand_shorthand, typed
from crossover_jax.trainer.user_code import ObjectName

SIZES = keys_with(is_size=True)
GROUPS = {key.rpartition(".")[0] for key in DEFAULTS}  # excludes free-form groups such as `model.options`
UNSET = Setting(ABSENT, "default")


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
        note_read(f"{self._prefix}{key}")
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
    >>> config.origin("inner.fsdp")
    'preset'
    >>> config.inner.fsdp = 4
    >>> config.origin("inner.fsdp")
    'user'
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


def basis(config: ConfigDict | Plan) -> Basis:
    """Return the preset, file and stored run from which the config was made."""
    return config.basis if isinstance(config, Plan) else vars(config).get("_basis", Basis())


def set_basis(config: ConfigDict, **fields: Any) -> None:
    """Update the record of the preset, file and stored run from which the config was made."""
    vars(config).update(_basis=basis(config)._replace(**fields))


def setting(config: ConfigDict | Section, key: str) -> Setting:
    """Return the value and origin of a dotted key. All values of a plain `ConfigDict` are the user's."""
    if isinstance(config, Section):
        return config.entries.get(config.prefix + key, UNSET)
    path, _, name = key.rpartition(".")
    group = functools.reduce(_subgroup, path.split("."), config) if path else config
    if not isinstance(group, ConfigDict) or name not in group:
        return UNSET
    return vars(group).get("_settings", {}).get(name, Setting(None))._replace(value=group[name])


def _subgroup(group: Any, name: str) -> Any:
    return group.get(name) if isinstance(group, ConfigDict) else None


def settings(config: ConfigDict, prefix: str = "") -> dict[str, Setting]:
    """Flatten the config into each dotted key's value and origin."""
    by_key = {}
    for name in config:
        entry, key = setting(config, name), f"{prefix}{name}"
        if not isinstance(entry.value, ConfigDict):
            by_key[key] = entry
        elif key in OPTION_GROUPS or (entry.value and all(isinstance(inner, str) for inner in entry.value)):
            by_key |= settings(entry.value, f"{key}.")
        else:  # dotted keys cannot spell an empty dict, or one whose keys are numbers
            by_key[key] = entry._replace(value=entry.value.to_dict())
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


def begin_layer(config: ConfigDict) -> None:
    """Lower the precedence of the user's current settings, so that later ones win, as flags do over a file."""
    for name, value in config.items():
        if isinstance(value, ConfigDict):
            begin_layer(value)
        elif isinstance(config, Group) and isinstance(name, str) and (entry := setting(config, name)).origin == "user":
            config._settings[name] = entry._replace(value=None, depth=entry.depth + 1)


def given_values(config: ConfigDict | Plan) -> dict[str, Any]:
    """Return the values that the user has set, by dotted key, even those that a plan has left without effect."""
    return {key: entry.value for key, entry in freeze(config).request.items() if entry.origin == "user"}


def is_given(config: ConfigDict | Section, key: str) -> bool:
    """Whether the dotted `key` has a value that the user has set."""
    return setting(config, key).origin == "user"


def is_open(config: ConfigDict | Section, key: str) -> bool:
    """Whether the trainer has yet to choose the dotted `key`: its value is only suggested, or a size that is None."""
    entry = setting(config, key)
    return entry.is_open or (key in SIZES and entry.value is None)


def is_fixed(config: Plan, key: str) -> bool:
    """Whether the user or the resumed run has decided the dotted `key`."""
    return setting(config, key).origin in ("user", "stored")


def freeze(config: ConfigDict | Plan) -> Plan:
    """Return a config's settings as a plan in which nothing is chosen yet. A plan stays as it is."""
    if isinstance(config, Plan):
        return config
    with recording_reads():  # so that a user's task is not taken to have read all keys
        entries = settings(config)
    return Plan(entries, entries, basis(config))


def get_request(config: Plan) -> Plan:
    """Return the settings from which a plan was made."""
    return Plan(config.request, config.request, config.basis)


def with_basis(config: Plan, **fields: Any) -> Plan:
    return Plan(config.entries, config.request, config.basis._replace(**fields))


def with_settings(config: Plan, entries: Mapping[str, Setting]) -> Plan:
    """Return a plan with other values and origins of these dotted keys. The value `ABSENT` removes a key."""
    config = freeze(config)
    return Plan({**config.entries, **entries}, config.request, config.basis)


def with_values(config: Plan, values: Mapping[str, Any], origin: Origin = "chosen") -> Plan:
    """Return a plan in which the trainer has chosen these values. The caller must check that it may replace them.

    >>> config = Config({"inner": {"fsdp": 1}})
    >>> plan = with_values(freeze(config), {"inner.fsdp": 4})
    >>> plan.inner.fsdp, setting(plan, "inner.fsdp").origin, get_request(plan).inner.fsdp
    (4, 'chosen', 1)
    """
    changed = [key for key in values if is_open(config, key) or setting(config, key).value != values[key]]
    return with_settings(config, {key: Setting(typed(key, values[key]), origin) for key in changed})


def with_suggestions(config: Plan, values: Mapping[str, Any]) -> Plan:
    """Return a plan with better values for those of these keys that are open. They stay open for later rules."""
    return with_settings(config, {key: Setting(values[key], "chosen", True) for key in values if is_open(config, key)})


def with_choices_of(config: Plan, trial: Plan, keys: Iterable[str]) -> Plan:
    """Return a plan with the settings that these keys have in a `trial` that was made from it."""
    return with_settings(config, {key: trial.entries[key] for key in keys if key in trial.entries})


def derive(config: Plan, values: Mapping[str, Any]) -> Plan:
    """Return the plan of a related program, such as one worker alone. Its values keep their origins."""
    return with_settings(config, {key: setting(config, key)._replace(value=values[key]) for key in values})
