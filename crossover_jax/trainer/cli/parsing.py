"""Turns a command line into a config: `--config`, the keys that follow it, and the flags that stand for keys."""

import contextlib
import pathlib
import re
import sys
from collections.abc import Sequence
from typing import Any

from absl import flags, logging
from ml_collections import config_flags

from crossover_jax.commands.foreign_flags import advise_on_foreign_name, suggest_similar_flag
from crossover_jax.commands.plain_flags import PLAIN_FLAGS
from crossover_jax.trainer.cli.stored_command import load_command
from crossover_jax.trainer.configs.hints import key_advice
from crossover_jax.trainer.configs.keys import DEFAULTS, SHORT  # noqa: F401  # for callers
from crossover_jax.trainer.configs.values import Word
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.settings.flags import find_key, list_config_keys, load_flags, normalize_key
from crossover_jax.trainer.settings.loading import DEFAULT_CONFIG, SHIPPED, Overrides

CONFIG = config_flags.DEFINE_config_file(
    "config", None, f"A Python, YAML, TOML or JSON file, or one of {', '.join(SHIPPED)}; default {DEFAULT_CONFIG.stem}."
)
_config_name = DEFAULT_CONFIG.stem


def parse_flags(argv: Sequence[str], *, resumes: bool = False) -> list[str]:
    """Parse absl's flags and load the config. Exits with a one-line error, and a suggestion, on a mistake.

    If the command `resumes` the run in its --workdir, that run supplies the settings that the flags leave out.
    """
    global _config_name
    try:
        words = flags.FLAGS.read_flags_from_files(argv[1:])
        source, overrides, others = split_flags(words)
        argv = flags.FLAGS([argv[0], *others])
        if argv[1:]:  # absl takes `--switch False` for `--switch=True` and a word of its own
            sys.exit(f"error: {argv[1]!r} belongs to no flag: write --flag=value, without spaces.")
        with contextlib.redirect_stdout(sys.stderr if getattr(flags.FLAGS, "dry_run", False) else sys.stdout):
            load = load_command if resumes else load_flags
            loaded = load(source, overrides, getattr(flags.FLAGS, "workdir", None))
    except flags.UnrecognizedFlagError as error:
        name = error.flagname.replace("-", "_")
        advice = advise_on_foreign_name(name) or key_advice(name) or suggest_similar_flag(name, flags.FLAGS)
        sys.exit(for_terminal(f"error: Unknown command line flag {error.flagname!r}{advice}"))
    except (ValueError, flags.Error) as error:
        logging.debug("", exc_info=True)
        sys.exit(for_terminal(f"error: {error}"))
    flags.FLAGS.config = config = loaded.config.lock()
    _config_name = pathlib.Path(loaded.source.partition(":")[0]).stem
    if "allow_config_change" in flags.FLAGS:
        allowed = [_find_allowed_key(name, source, config) for name in flags.FLAGS.allow_config_change]
        flags.FLAGS.allow_config_change = allowed
    return argv


def _find_allowed_key(name: str, source: str | None, config: Any) -> str:
    """Return the key that a name in --allow_config_change means. There, `data` means the content of the data."""
    name = normalize_key(name, source)
    is_flag = f"--{name}" in PLAIN_FLAGS and name != "data" and name not in list_config_keys(source)
    return (find_key(f"--{name}", config) or name) if is_flag else name


def config_name() -> str:
    """Return the name of the config that `parse_flags` loaded, without folder and file extension."""
    return _config_name


def split_flags(words: Sequence[str]) -> tuple[str | None, Overrides, list[str]]:
    """Split a command line into the value of `--config`, the overrides of config keys, and all other words.

    >>> split_flags(["--config", "lm", "--seed", "1", "--noconfig.sgd.nesterov", "--profile"])
    ('lm', [('--seed', '1'), ('sgd.nesterov', 'false')], ['--profile'])
    """
    source = None
    overrides = []
    others = []
    remaining = list(words)
    while remaining:
        word = remaining.pop(0)
        # First, the plain flags that stand for config keys, such as --lr.
        plain_match = re.fullmatch(r"--?([\w-]+)(?:=(.*))?", word, re.DOTALL)
        if plain_match is not None and (name := "--" + plain_match[1].replace("-", "_")) in PLAIN_FLAGS:
            value = plain_match[2]
            if value is None and remaining and not remaining[0].startswith("--"):
                value = remaining.pop(0)
            if not value:
                raise flags.Error(f"{name} must have a value, as in {name}=VALUE.")
            overrides.append((name, Word(value)))
            continue
        # Then --config, --config.KEY and --noconfig.KEY. The last form needs a key, and takes no value.
        config_match = re.fullmatch(r"--?(no)?config(?:\.([^=]+))?(?:=(.*))?", word, re.DOTALL)
        if config_match is None or (config_match[1] and (config_match[2] is None or config_match[3] is not None)):
            others.append(word)
            continue
        is_negated, key, value = config_match.groups()
        if is_negated:
            value = "false"
        elif value is None:
            has_value = bool(remaining) and not re.match(r"--|-[a-z]", remaining[0])
            name = (key or "").replace("-", "_")
            if has_value and not isinstance(DEFAULTS.get(name), bool):
                value = remaining.pop(0)
            elif key is not None and isinstance(DEFAULTS.get(name, False), bool):
                value = "true"
            else:
                raise flags.Error(f"{word} must have a value, as in {word}=VALUE.")
        if key is None:
            source = value
        else:
            overrides.append((key, Word(value)))
    return (
        source,
        [(key if key in PLAIN_FLAGS else normalize_key(key, source), value) for key, value in overrides],
        others,
    )
