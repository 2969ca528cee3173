"""Runs any command as islands: each gets the variables that `islands.Member.from_env` reads."""

import contextlib
import os
import shutil
from collections.abc import Sequence

from crossover_jax.commands.parser import refuse
from crossover_jax.islands.hook.environment import PREFIX
from crossover_jax.islands.launch import accelerators
from crossover_jax.islands.launch.fleet import keep_running, temporary_keys
from crossover_jax.islands.launch.sessions import Sessions
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.supervisor import ProcessGroup


def run_members(
    command: Sequence[str], islands: int, roster: str, *, devices: int | None, restarts: int, grace: float
) -> int:
    """Run a user's command once for each island, with restarts, and return the exit code.

    If `devices` is given, each island gets that many CPU devices. Otherwise it gets a share of the accelerators.
    """
    shared = {**os.environ, f"{PREFIX}ROSTER": roster, f"{PREFIX}COUNT": str(islands)}
    if devices:
        shared |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(devices)}
    try:
        device_envs = accelerators.assign_accelerators(islands, shared)
    except ValueError as error:
        refuse(f"error: {error}")

    def start(index: int, name: str, group: ProcessGroup) -> None:
        if device_envs[index]:
            say(f"island {name} gets {' '.join(map('='.join, device_envs[index].items()))}")
        group.start(command, env=shared | device_envs[index] | {f"{PREFIX}INDEX": str(index), f"{PREFIX}NAME": name})

    with contextlib.ExitStack() as stack:
        if not shared.get(f"{PREFIX}KEYS") and shared.get(f"{PREFIX}PLAIN_TEXT", "") in ("", "0"):
            shared[f"{PREFIX}KEYS"] = stack.enter_context(temporary_keys(islands, f"{PREFIX}PLAIN_TEXT=1"))
        return keep_running(start, islands, restarts=restarts, grace=grace, group_type=Sessions)


def check_command(command: Sequence[str], islands: int, processes: int | None) -> None:
    """Exit with an error if the user's command after `--` cannot be launched as islands."""
    if not islands:
        refuse(f"error: a command after -- needs --islands, got {command[0]!r}; flags of `train` begin with --.")
    if (processes or 1) > 1:
        refuse(f"error: `--processes` must be 1 for a command, got {processes}: let the command start its own.")
    if shutil.which(command[0]) is None:
        refuse(f"error: the command after -- must be a program, got {command[0]!r}: for a script, put `python` first.")
