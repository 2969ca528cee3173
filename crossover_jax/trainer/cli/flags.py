"""The flags of `train`, shared with `island`, `preflight` and `launch`. `commands.training` declares them."""

import pathlib
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from absl import flags

from crossover_jax.commands import training
from crossover_jax.commands.declaration import Command, Flag, path
from crossover_jax.commands.parser import exit_after_help, normalize_spelling
from crossover_jax.trainer import processes
from crossover_jax.trainer.cli import parsing
from crossover_jax.trainer.cli.parsing import CONFIG, DEFAULT_CONFIG  # noqa: F401  # for callers


class _PathParser(flags.ArgumentParser):
    def parse(self, argument: str) -> str:
        return path(argument)


def define(flag: Flag) -> flags.FlagHolder[Any]:
    """Register a declared flag with absl, and return its holder."""
    name = flag.name.removeprefix("--")
    if flag.choices is not None:
        return flags.DEFINE_enum(name, flag.default, flag.choices, flag.help)
    if flag.type is path:
        return flags.DEFINE(_PathParser(), name, flag.default, flag.help, serializer=flags.ArgumentSerializer())
    if flag.type is list:
        return flags.DEFINE_list(name, list(flag.default), flag.help)
    by_type: dict[Any, Any] = {
        str: flags.DEFINE_string,
        int: flags.DEFINE_integer,
        float: flags.DEFINE_float,
        bool: flags.DEFINE_bool,
    }
    return by_type[flag.type](name, flag.default, flag.help)


WORKDIR = define(training.WORKDIR)
RESUME_WORKERS = define(training.RESUME_WORKERS)
ALLOW_CONFIG_CHANGE = define(training.ALLOW_CONFIG_CHANGE)
DRY_RUN = define(training.DRY_RUN)
NO_USER_CODE = define(training.NO_USER_CODE)
PROFILE = define(training.PROFILE)
WANDB = define(training.WANDB)
COORDINATOR = define(training.COORDINATOR)
NUM_PROCESSES = define(training.NUM_PROCESSES)
PROCESS_ID = define(training.PROCESS_ID)
DISTRIBUTED = define(training.DISTRIBUTED)
INITIALIZATION_TIMEOUT = define(training.INITIALIZATION_TIMEOUT)
HEARTBEAT_TIMEOUT = define(training.HEARTBEAT_TIMEOUT)


def parse_flags(argv: Sequence[str], command: Command | None = None) -> list[str]:
    """Parse the command line for `absl.app.run`, taking hyphens for underscores. Exits with one line on errors."""
    program, *words = argv
    for candidate in (training.TRAIN, training.ISLAND, training.PREFLIGHT):
        if pathlib.Path(program).stem == candidate.name:  # started as a module or by its path
            command = candidate
            exit_after_help(command, words)
    names = [f"--{negation}{name}" for name in flags.FLAGS for negation in ("", "no")]
    rest = parsing.parse_flags([program, *normalize_spelling(words, names)], resumes=command in (None, training.TRAIN))
    # This must be an error: after a mere warning, an island would start training.
    if DRY_RUN.value and command not in (None, training.TRAIN):
        sys.exit("error: --dry_run must be given to `train`; `preflight --island` checks the settings of an island.")
    for flag, reason in _find_ignored_flags(command):
        print(f"WARNING: {flag} has no effect: {reason}.", file=sys.stderr)
    return rest


def _find_ignored_flags(command: Command | None) -> Iterator[tuple[str, str]]:
    """Yield each given flag that this command ignores, with the reason.

    All commands that take a config accept the flags of `train`, so that one list of flags serves them all.
    """
    for flag in training.TRAIN.flags:
        name = flag.name.removeprefix("--")
        is_present = name in flags.FLAGS and flags.FLAGS[name].present and name != "verbosity"
        if is_present and command is not None and flag.name not in [own.name for own in command.flags]:
            yield flag.name, f"`{command.name}` does not read it"
    if COORDINATOR.value and DISTRIBUTED.value == "no":
        yield "--coordinator", "with --distributed=no this process trains alone"


def join_processes(before_start: Callable[[], object] = lambda: None) -> None:
    """Join the other processes as the flags say, and call `before_start` while JAX has no devices yet."""
    processes.join(
        COORDINATOR.value,
        NUM_PROCESSES.value,
        PROCESS_ID.value,
        distributed=DISTRIBUTED.value,
        initialization_timeout=INITIALIZATION_TIMEOUT.value,
        heartbeat_timeout=HEARTBEAT_TIMEOUT.value,
    )
    before_start()
    processes.avoid_cache_on_cpus()
    processes.compile_alike_on_cpus()
