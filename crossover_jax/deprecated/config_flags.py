"""Supports config flags written for version 0.1, such as `--config.algorithm.name=sgp` and `--config.steps=0`."""

import sys
from collections.abc import Mapping, Sequence

import ml_collections
from absl import flags

from crossover_jax.deprecated import config_keys, configs

PARSERS = {
    bool: flags.BooleanParser(),
    int: flags.IntegerParser(),
    float: flags.FloatParser(),
    str: flags.ArgumentParser(),
}


def is_old_key(key: str) -> bool:
    """Return whether a config key belongs to a group of version 0.1, such as `algorithm.name`."""
    group, dot, _ = key.partition(".")
    return bool(dot) and group in configs.CHOICES


def set_old_keys(config: configs.WithOldKeys, words: Mapping[str, str]) -> None:
    """Parse command-line values and set them under their version 0.1 keys. Raises `ValueError` for a wrong one."""
    for key, word in words.items():
        try:
            parser = PARSERS[type(config_keys.DEFAULTS.get(key, ""))]
            configs.set_old(config, key, parser.parse(word))
        except KeyError as error:
            raise ValueError(error.args[0]) from None
        except ValueError as error:
            raise ValueError(f"flag --config.{key}={word}: {error}") from None


def warn_of_old_flags(before: Mapping[str, object], config: ml_collections.ConfigDict) -> None:
    """Warn about config keys of version 0.1, and print the current flags that have the same effect."""
    changed = [f"--config.{key}={value}" for key, value in configs.flat(config).items() if before.get(key) != value]
    advice = f"write {' '.join(changed)}" if changed else "they change nothing here"
    print(f"WARNING: the command line has config keys of version 0.1: {advice}", file=sys.stderr)


def translate_allowed_keys(allowed: Sequence[str], *, resizes_old_config: bool) -> list[str]:
    """Translate the keys of `--allow_config_change` from version 0.1 to their current names."""
    keys = config_keys.todays_keys(allowed)
    # The translation derives the pool size from the number of workers, so resizing an old run may change it.
    if resizes_old_config:
        keys.append("crossover.pool_size")
    return keys
