"""`crossover-jax island`."""

import argparse
import pathlib
import sys
from collections.abc import Callable, Sequence

from crossover_jax import islands
from crossover_jax.islands.commands.declarations import DRY_RUN_ADVICE, ISLAND
from crossover_jax.islands.network.transport import Transport
from crossover_jax.islands.trainer.ended import Unfinished
from crossover_jax.islands.trainer.settings import Settings, settings_from
from crossover_jax.islands.trainer.train import train
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.cli.folders import missing_folders, removed_if_refused
from crossover_jax.trainer.cli.parsing import join_processes, read_command_line
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.hooks import StepHook
from crossover_jax.trainer.reporting.closing import show_next_commands
from crossover_jax.trainer.run import as_command


def settings_of_flags(args: argparse.Namespace) -> Settings:
    """Build an island's settings from the flags. Raises `ValueError` for missing or conflicting flags."""
    if args.resume_workers is not None:
        raise ValueError(
            "`--resume_workers` must be left out for an island, which is one worker: for another number of islands, "
            "pass --allow_config_change=num_workers."
        )
    settings = settings_from(
        name=args.name,
        roster=args.roster,
        join=args.join,
        found=args.found,
        keys=args.keys,
        plain_text=args.plain_text,
        bind=args.bind,
        patience=args.patience,
        wait=args.wait,
    )
    return settings._replace(
        advertise=args.advertise,
        weight=args.weight,
        local_batch_size=args.local_batch_size,
        timeout=args.timeout,
        pace=args.pace_ms / 1e3,
        step_log=args.step_log,
    )


def main(
    words: Sequence[str], *, on_step: StepHook | None = None, transport: Callable[[Settings], Transport] | None = None
) -> None:
    """Run `crossover-jax island`. `transport` makes a replacement for TCP."""
    args, config, _ = read_command_line(ISLAND, words, DRY_RUN_ADVICE)
    # The training loop and the network thread share the GIL. By default, a waiting thread requests it after 5 ms, which
    # would be a twelfth of a 60 ms step.
    sys.setswitchinterval(5e-4)
    # `NoState` is transient, because a peer that has the run's state may start later.
    with as_command(mistakes=(islands.Superseded, Unfinished), passing=(islands.NoState,)):
        settings = settings_of_flags(args)
        if transport is not None:
            settings = settings._replace(transport=transport(settings))
        join_processes(args)
        workdir = args.workdir
        if workdir is None:
            workdir = pathlib.Path("runs") / f"island-{settings.name}"
            processes.say(f"island {settings.name} is in {workdir}; the same command resumes it")
        with removed_if_refused(missing_folders(workdir), (Unfinished,)):
            train(
                config,
                workdir,
                settings,
                resume=Resume(allow=args.allow_config_change),
                profile=args.profile,
                wandb=args.wandb,
                on_step=on_step,
            )
        show_next_commands(freeze(config), workdir)
