"""`crossover-jax train`."""

import contextlib
import os
import pathlib
import signal
import time
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from crossover_jax.commands import training
from crossover_jax.commands.outputs import stdout_to_stderr
from crossover_jax.trainer import processes, tasks, user_code
from crossover_jax.trainer.checkpoints import NotSaved, project
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.cli.folders import missing_folders, removed_if_refused
from crossover_jax.trainer.cli.parsing import join_processes, read_command_line
from crossover_jax.trainer.cli.stored_command import receive_command, require_visible_run
from crossover_jax.trainer.configs.config import basis, freeze
from crossover_jax.trainer.dry_run import describe_settings
from crossover_jax.trainer.files.paths import is_bucket
from crossover_jax.trainer.files.trust import require_trusted_code
from crossover_jax.trainer.planning.cores import prepare_simulation
from crossover_jax.trainer.quoting import for_shell
from crossover_jax.trainer.reporting.closing import show_next_commands
from crossover_jax.trainer.run import as_command
from crossover_jax.trainer.settings.checks import check_values
from crossover_jax.trainer.train import train


def new_workdir(name: str) -> pathlib.Path:
    """Create a folder under runs/, named after the config and the time. All processes get the same one."""
    stamp = int(time.strftime("%Y%m%d")), int(time.strftime("%H%M%S"))
    number = 1
    while processes.is_first():
        try:
            _workdir_path(name, *stamp, number).mkdir(parents=True)
            break
        except FileExistsError:  # another run has begun in the same second
            number += 1
    day, second, number = processes.fetch(np.array([[*stamp, number]], np.int32))[0]
    return _workdir_path(name, day, second, number)


def _workdir_path(name: str, day: int, second: int, number: int) -> pathlib.Path:
    """Return the path runs/NAME-DATE-TIME, with a suffix for any `number` above 1."""
    suffix = f"-{number}" if number > 1 else ""
    return pathlib.Path("runs") / f"{name}-{day}-{second:06d}{suffix}"


def main(words: Sequence[str], *, train: Callable[..., object] = train) -> None:
    """Run `crossover-jax train`. A caller may put a function of its own around `train`, and pass that."""
    args, config, config_name = read_command_line(training.TRAIN, words)
    request = freeze(config)
    can_resume = request.checkpoint.every is not None  # launchers must not restart a run without checkpoints
    with (
        as_command(passing_code=processes.PREEMPTED if can_resume else 128 + signal.SIGTERM),
        contextlib.ExitStack() as stack,
    ):
        workdir = args.workdir
        resume = Resume(args.resume_workers, args.allow_config_change)
        join_processes(args, before_start=partial(prepare_simulation, request))
        if workdir is not None and not args.dry_run and receive_command(workdir):
            args, config, config_name = read_command_line(training.TRAIN, words)
            request = freeze(config)
            resume = Resume(args.resume_workers, args.allow_config_change)
        if workdir is not None:
            require_visible_run(config, workdir)
        if workdir is not None and (home := basis(config).directory or os.getcwd()) != os.getcwd():
            workdir = workdir if is_bucket(workdir) else os.path.abspath(workdir)
            code = {
                key: config[key] for key in user_code.CODE_KEYS if not user_code.is_installed(config[key] or "", key)
            }
            paths = project.list_paths(code).values()
            stack.enter_context(project.working_in(home, imports=any(project.list_matches(home, p) for p in paths)))
            with stdout_to_stderr():  # a dry run prints only YAML
                processes.say(f"note: working in {home}, where the run has its files")
        with processes.agreement():
            require_trusted_code(config)  # before a module could be found in the run's project
        new_folders = missing_folders(pathlib.Path("runs") if workdir is None else workdir)
        check_values(request)
        tasks.require_outside_data(request, workdir or "runs")
        if args.dry_run:
            with stdout_to_stderr():
                text = describe_settings(config, workdir, resume=resume)
            print(text if processes.is_first() else "", end="")
            return
        if workdir is None:
            workdir = new_workdir(config_name)
            new_folders.insert(0, workdir)
        try:
            with removed_if_refused(new_folders):
                train(config, workdir, resume=resume, profile=args.profile, wandb=args.wandb)
        except (processes.Preempted, NotSaved) as error:
            if args.workdir is None:  # the same command alone would name a new folder
                command = f"the same command with --workdir={for_shell(workdir)}"
                error.args = (str(error).replace("the same command", command),)
            raise
        show_next_commands(request, workdir)
