"""The command `crossover-jax`, also `python -m crossover_jax`: finds the chosen command and runs it.

This is the only module of the library that imports the trainer, and it imports the chosen command's module alone.
Extensions add commands, or replace the core's by ones that take more flags.
"""

import argparse
import contextlib
import difflib
import faulthandler
import gc
import importlib
import os
import pkgutil
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from functools import partial
from types import ModuleType
from typing import NoReturn

from crossover_jax import __version__
from crossover_jax._base.extensions import INSTALLED
from crossover_jax.commands import describe, inspection, plan, tools, training
from crossover_jax.commands.declaration import Command, Entry
from crossover_jax.commands.exits import PREEMPTED, ExitAtOnce, exit_at_once
from crossover_jax.commands.extra import require_trainer
from crossover_jax.commands.parser import exit_after_help, parse, print_answer, refuse, report_error
from crossover_jax.commands.screens import PROGRAM, overview

EXIT_GRACE_SECONDS = 10  # that a failed process has to end by itself
Runner = Callable[[Command, list[str]], int]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line. Returns 2, with one sentence on stderr, for a request that cannot be met."""
    words = list(sys.argv[1:] if argv is None else argv)
    if not words:
        refuse(overview(COMMANDS))
    if words[0] in ("-h", "--help", "--helpfull", "help"):
        print(overview(COMMANDS))
        return 0
    if words[0] == "--version":
        print(f"{PROGRAM} {__version__}")
        return 0
    if len(words) > 1 and any(command.name == " ".join(words[:2]) for command in COMMANDS):  # a name of two words
        words[:2] = [" ".join(words[:2])]
    command = _find_command(words[0])
    exit_after_help(command, words[1:])
    try:
        if _needs_trainer(command, words[1:]):
            require_trainer(command.name)
    except ValueError as error:
        return report_error(error)
    if command.name == training.TRAIN.name:  # its imports take seconds
        print("loading JAX and the trainer ...", file=sys.stderr, flush=True)
    return COMMANDS[command](command, words[1:])


def run() -> NoReturn:
    """Run `main` and exit the process. After a failure, force the exit even if other threads are still running."""
    gc.set_threshold(50_000, 10, 10)  # imports and traces make a million objects, of which few are garbage
    with contextlib.suppress(RuntimeError):  # stderr is closed
        faulthandler.enable()  # a crash in native code shows where Python was
    if sys.argv[1:2] in ([command.name] for command in COMMANDS if command.is_resumable):
        # Until the run takes the signal over, there is nothing to save.
        signal.signal(signal.SIGTERM, lambda *_: exit_at_once(PREEMPTED))
    try:
        sys.exit(main())
    except ExitAtOnce as error:
        exit_at_once(error.args[0])
    except BaseException as error:
        code = error.code if isinstance(error, SystemExit) else 1
        if code:
            timer = threading.Timer(EXIT_GRACE_SECONDS, os._exit, [code if isinstance(code, int) else 1])
            timer.daemon = True
            timer.start()
        raise


def _find_command(name: str) -> Command:
    """Look up a command by its name, or exit with a suggestion."""
    by_name = {command.name: command for command in COMMANDS}
    found = by_name.get(name.replace("_", "-"))
    if found is None:
        near = difflib.get_close_matches(name, by_name, n=1)
        advice = f"did you mean {near[0]!r}?" if near else f"`{PROGRAM} --help` lists them."
        refuse(f"error: {name!r} is not a command; {advice}")
    return found


def _needs_trainer(command: Command, words: Sequence[str]) -> bool:
    """Return whether a command with these words needs the extra `trainer`."""
    return ENTRIES[command.name].needs_trainer(words) if command.name in ENTRIES else command in _WITH_TRAINER


def _import_trainer(module: str) -> ModuleType:
    """Import a module of the trainer on demand."""
    return importlib.import_module(f"crossover_jax.trainer.{module}")


def _run_main(module: str, command: Command, words: list[str]) -> int:
    """Run a module of the trainer that parses its words itself, and has its own exit codes."""
    del command
    return _import_trainer(module).main(words) or 0


def _run_entry(entry: Entry, replaced: Runner | None, command: Command, words: list[str]) -> int:
    """Run a command of an extension, or the one that it has replaced."""
    if replaced is not None and not entry.takes(words):
        return replaced(command, words)
    return pkgutil.resolve_name(entry.main)(words) or 0


def _doctor(command: Command, words: list[str]) -> int:
    """Run the command `doctor`, and return its exit code."""
    checks = {title: pkgutil.resolve_name(name) for each in INSTALLED for title, name in each.checks.items()}
    try:
        return importlib.import_module("crossover_jax.commands.doctor").run(
            parse(command, words), lambda folder: _import_trainer("resume_check").check(folder), checks
        )
    except (ValueError, OSError) as error:
        return report_error(error)


def _report(args: argparse.Namespace) -> str:
    """Run the command `report`, and return its output."""
    return _import_trainer("reporting.report_page").run(args)


def _write_launch_files(args: argparse.Namespace) -> str:
    written = _import_trainer("launch.files").write(args.directory, args.names)
    return "\n".join(map(str, written))


_OF_CORE: dict[Command, Runner] = {
    training.TRAIN: partial(_run_main, "cli.train"),
    inspection.COMMAND: partial(_run_main, "cli.inspection"),
    tools.LAUNCH: partial(_run_main, "launch.local"),
    tools.LAUNCH_FILES: partial(print_answer, _write_launch_files),
    tools.REPORT: partial(print_answer, _report),
    tools.EVAL: partial(_run_main, "evaluation"),
    tools.EXPORT: partial(_run_main, "export"),
    tools.PREPARE: partial(_run_main, "data.prepare"),
    training.PREFLIGHT: partial(_run_main, "preflight"),
    plan.COMMAND: partial(print_answer, plan.run),
    describe.COMMAND: partial(print_answer, describe.run),
    tools.DOCTOR: _doctor,
}
_WITH_TRAINER = (
    training.TRAIN,
    training.PREFLIGHT,
    inspection.COMMAND,
    tools.LAUNCH,
    tools.REPORT,
    tools.EVAL,
    tools.EXPORT,
    tools.PREPARE,
)


def _add_extensions() -> tuple[dict[Command, Runner], dict[str, Entry]]:
    """Return all commands with what runs them, and by name the entries of those that extensions have declared."""
    commands = {command.name: command for command in _OF_CORE}
    runners = {command.name: runner for command, runner in _OF_CORE.items()}
    entries = {}
    for extension in INSTALLED:
        for entry in extension.read(extension.commands).entries(commands):
            name = entry.command.name
            commands[name], entries[name] = entry.command, entry
            runners[name] = partial(_run_entry, entry, runners.get(name))
    return {command: runners[name] for name, command in commands.items()}, entries


COMMANDS, ENTRIES = _add_extensions()
TRAINER_COMMANDS = tuple(command for command in COMMANDS if _needs_trainer(command, []))

if __name__ == "__main__":
    run()
