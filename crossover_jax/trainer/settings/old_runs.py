"""How versions 0.4 and 0.5 misread settings. Their runs go on as they began, and no new run needs any of this.

It would belong in `deprecated/`, which may not import the trainer.
"""

from ml_collections import ConfigDict

from crossover_jax.trainer.configs.config import is_given, is_open, setting, settings
from crossover_jax.trainer.configs.keys import DEFAULTS, key_in_effect, optimizer_family
from crossover_jax.trainer.settings.stored import StoredSettings, is_repeated


def has_ignored_epochs(config: ConfigDict, recorded: StoredSettings) -> bool:
    """Return whether the stored run took its preset's steps despite the user's epochs, as version 0.4 did."""
    is_same = is_repeated(config, "epochs", recorded) and recorded.values["epochs"] == config.epochs
    return is_same and recorded.values["steps"] == config.steps


def keeps_hyperparameter(config: ConfigDict, source: str, target: str, recorded: StoredSettings) -> bool:
    """Return whether a resumed run keeps its stored optimizer hyperparameter instead of that in `source`."""
    stored_key = key_in_effect(target, recorded.values.get("optimizer", ""))
    forms = optimizer_family(config["optimizer"])
    if recorded.values.get("optimizer") not in forms or not recorded.has(stored_key) or not recorded.has(source):
        return False
    if is_open(config, source) or setting(config, source).was_merged:
        return True
    if is_given(config, source):  # versions 0.4 and 0.5 took a value that equals the default for unset
        was_shared = source != stored_key or not source.startswith(forms[0])
        # Once a dict had been assigned, they did not even record it as the user's.
        was_forgotten = any((entry.replaced or entry).was_merged for entry in settings(config).values())
        is_as_before = is_repeated(config, source, recorded) or (was_forgotten and source not in (recorded.given or {}))
        return was_shared and config[source] == DEFAULTS[source] and is_as_before
    # And they left the defaults to an optimizer that the user named.
    had_default = source != stored_key and recorded.values[stored_key] == DEFAULTS[stored_key]
    return had_default and stored_key not in (recorded.given or {})
