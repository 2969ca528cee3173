"""`crossover-jax island`."""

import pathlib
import sys
from collections.abc import Callable

from absl import app

from crossover_jax import islands
from crossover_jax.islands.network.transport import Transport
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.cli import flags, island_flags
from crossover_jax.trainer.cli.folders import missing_folders, removed_if_refused
from crossover_jax.trainer.hooks import StepHook
from crossover_jax.trainer.island import train
from crossover_jax.trainer.islands.settings import Settings, settings_from
from crossover_jax.trainer.reporting.closing import show_next_commands
from crossover_jax.trainer.run import as_command


def settings_of_flags() -> Settings:
    """Build an island's settings from the flags. Raises `ValueError` for missing or conflicting flags."""
    if flags.RESUME_WORKERS.present:
        raise ValueError(
            "`--resume_workers` must be left out for an island, which is one worker: for another number of islands, "
            "pass --allow_config_change=num_workers."
        )
    settings = settings_from(
        name=island_flags.NAME.value,
        roster=island_flags.ROSTER.value,
        join=island_flags.JOIN.value,
        found=island_flags.FOUND.value,
        keys=island_flags.KEYS.value,
        plain_text=island_flags.PLAIN_TEXT.value,
        bind=island_flags.BIND.value if island_flags.BIND.present else None,
        patience=island_flags.PATIENCE.value,
        wait=island_flags.WAIT.value,
    )
    return settings._replace(
        advertise=island_flags.ADVERTISE.value,
        weight=island_flags.WEIGHT.value,
        local_batch_size=island_flags.LOCAL_BATCH_SIZE.value,
        timeout=island_flags.TIMEOUT.value,
        pace=island_flags.PACE_MS.value / 1e3,
        step_log=island_flags.STEP_LOG.value,
    )


def main(
    argv: list[str], *, on_step: StepHook | None = None, transport: Callable[[Settings], Transport] | None = None
) -> None:
    """Run `crossover-jax island` with the parsed flags. `transport` makes a replacement for TCP."""
    del argv
    # The training loop and the network thread share the GIL. By default, a waiting thread requests it after 5 ms, which
    # would be a twelfth of a 60 ms step.
    sys.setswitchinterval(5e-4)
    # `NoState` is transient, because a peer that has the run's state may start later.
    with as_command(mistakes=(islands.Superseded,), passing=(islands.NoState,)):
        settings = settings_of_flags()
        if transport is not None:
            settings = settings._replace(transport=transport(settings))
        flags.join_processes()
        workdir = flags.WORKDIR.value
        if workdir is None:
            workdir = pathlib.Path("runs") / f"island-{settings.name}"
            processes.say(f"island {settings.name} is in {workdir}; the same command resumes it")
        with removed_if_refused(missing_folders(workdir)):
            train(
                flags.CONFIG.value,
                workdir,
                settings,
                resume=Resume(allow=flags.ALLOW_CONFIG_CHANGE.value),
                profile=flags.PROFILE.value,
                wandb=flags.WANDB.value,
                on_step=on_step,
            )
        show_next_commands(flags.CONFIG.value, workdir)


if __name__ == "__main__":
    app.run(main, flags_parser=flags.parse_flags)
