"""Reads the command line of `train`, `inspect` and `preflight`, and loads the config that it describes."""

import argparse
import contextlib
import pathlib
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

import absl.flags
from absl import logging
from ml_collections import ConfigDict

from crossover_jax.commands import training
from crossover_jax.commands.declaration import Command
from crossover_jax.commands.parser import expand_flagfiles, parse, refuse
from crossover_jax.commands.plain_flags import PLAIN_FLAGS
from crossover_jax.trainer import processes
from crossover_jax.trainer.cli.stored_command import load_command
from crossover_jax.trainer.configs.config import set_basis
from crossover_jax.trainer.configs.hints import key_advice
from crossover_jax.trainer.configs.keys import DEFAULTS
from crossover_jax.trainer.configs.values import Word
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.settings.flags import find_key, list_config_keys, load_flags, normalize_key


class CommandLine(NamedTuple):
    """What a command was asked to do."""

    args: argparse.Namespace
    config: ConfigDict
    config_name: str  # without folder and file extension


def read_command_line(command: Command, words: Sequence[str], dry_run_advice: str = "") -> CommandLine:
    """Parse a command's flags, set up logging and load the config. Exits with one line and code 1 on a mistake.

    For `train`, the run in --workdir supplies the settings that the flags leave out. Other commands refuse
    --dry_run, and add `dry_run_advice` to that error.
    """
    args = _parse_beside_train(command, list(expand_flagfiles(words)), dry_run_advice)
    absl.flags.FLAGS.mark_as_parsed()  # absl's logging, orbax and grain read absl flags of their own
    logging.use_absl_handler()
    logging.set_verbosity(logging.WARNING if args.verbosity is None else args.verbosity)
    load = load_command if command is training.TRAIN else load_flags
    try:
        with contextlib.redirect_stdout(sys.stderr if args.dry_run else sys.stdout):
            loaded = load(args.config, args.overrides, args.workdir)
    except (ValueError, BucketError) as error:
        logging.debug("", exc_info=True)
        _fail(f"error: {error}")
    config = loaded.config.lock()
    set_basis(config, trusts_code=bool(args.trust_code))
    args.allow_config_change = [_find_allowed_key(name, args.config, config) for name in args.allow_config_change or ()]
    return CommandLine(args, config, pathlib.Path(loaded.source.partition(":")[0]).stem)


def parse_flags(command: Command, words: Sequence[str], fail: Callable[[str], NoReturn] = refuse) -> argparse.Namespace:
    """Parse the flags of a command that takes a config. Its `overrides` are as `load_flags` takes them.

    >>> parse_flags(training.TRAIN, ["--seed", "1", "--noconfig.sgd.nesterov", "--config.eval-workers"]).overrides
    [('--seed', '1'), ('sgd.nesterov', 'false'), ('eval_workers', 'true')]
    """
    args = parse(command, words, fail, advise=key_advice)
    overrides = []
    for flag, value in args.overrides:
        key = flag if flag in PLAIN_FLAGS else normalize_key(flag.removeprefix("--config."), args.config)
        # A key that we do not know may be a switch of the user's config file.
        needs_value = not value if flag in PLAIN_FLAGS else value is None and type(DEFAULTS.get(key, False)) is not bool
        if needs_value:
            fail(f"error: {flag} must have a value, as in {flag}=VALUE.")
        overrides.append((key, Word("true" if value is None else value)))
    args.overrides = overrides
    return args


def join_processes(args: argparse.Namespace, before_start: Callable[[], object] = lambda: None) -> None:
    """Join the other processes as the flags say, and call `before_start` while JAX has no devices yet."""
    processes.join(
        args.coordinator,
        args.num_processes,
        args.process_id,
        distributed=args.distributed,
        initialization_timeout=args.initialization_timeout,
        heartbeat_timeout=args.heartbeat_timeout,
    )
    before_start()
    processes.avoid_cache_on_cpus()
    processes.compile_alike_on_cpus()


def _parse_beside_train(command: Command, words: Sequence[str], dry_run_advice: str) -> argparse.Namespace:
    """Parse a command's flags and those of `train`, so that one list serves all commands. Warns of unread ones."""
    own = {flag.name for flag in command.flags}
    unread = [flag._replace(default=None) for flag in training.TRAIN.flags if flag.name not in own]
    args = parse_flags(command._replace(flags=(*command.flags, *unread)), words, _fail)
    # This must be an error: after a mere warning, a command might start training.
    if args.dry_run and command is not training.TRAIN:
        _fail(f"error: --dry_run must be given to `train`{dry_run_advice}.")
    for flag in unread:
        if getattr(args, flag.name.removeprefix("--")) is not None:
            print(f"WARNING: {flag.name} has no effect: `{command.name}` does not read it.", file=sys.stderr)
    if args.coordinator and args.distributed == "no":
        print("WARNING: --coordinator has no effect: with --distributed=no this process trains alone.", file=sys.stderr)
    return args


def _find_allowed_key(name: str, source: str | None, config: Any) -> str:
    """Return the key that a name in --allow_config_change means. There, `data` means the content of the data."""
    name = normalize_key(name, source)
    is_flag = f"--{name}" in PLAIN_FLAGS and name != "data" and name not in list_config_keys(source)
    return (find_key(f"--{name}", config) or name) if is_flag else name


def _fail(message: str) -> NoReturn:
    """Exit with the code 1. argparse's 2 is how `preflight` says that a run does not fit."""
    sys.exit(for_terminal(message))
