"""Manages a run's folder, lock, signals and exit code."""

import contextlib
import os
import pathlib
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, NoReturn

import jax
from absl import logging

from crossover_jax.commands.exits import ExitAtOnce
from crossover_jax.trainer import checkpoints, data, processes, tasks
from crossover_jax.trainer.checkpoints import hosts
from crossover_jax.trainer.checkpoints.resume import SAME, Resume
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.slow_steps import SlowStepWatch
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.compilation_cache import add_checksums, turn_off_unless_shared, use_compilation_cache
from crossover_jax.trainer.files.paths import RunPath, is_bucket
from crossover_jax.trainer.files.record import Hosts
from crossover_jax.trainer.files.storage import Storage, open_storage
from crossover_jax.trainer.files.trust import remember_code
from crossover_jax.trainer.files.workdir import HOST
from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.hardware.grant import require_granted_accelerators
from crossover_jax.trainer.hooks import CheckpointHook, MetricsHook, StepHook
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.processes.log import LOG, close_log, log_traceback
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.reporting import report, tracking
from crossover_jax.trainer.settings.checks import run_identity

INTERRUPTED = 130  # the exit code after Ctrl-C
# Errors that a user can fix. Any other exception is a bug, and shows its traceback on the terminal too.
USER_ERRORS = (
    ValueError,
    OSError,
    BucketError,
    data.DataMissing,
    Diverged,
    checkpoints.NotSaved,
    report.Unwritten,
    processes.Disagreement,
)


class Options(NamedTuple):
    """A run's arguments besides its config. None of them changes a result."""

    resume: Resume = SAME
    profile: bool = False
    wandb: str | None = None  # the project
    on_step: StepHook | None = None
    on_metrics: MetricsHook | None = None
    on_checkpoint: CheckpointHook | None = None
    should_stop: Callable[[], bool] | None = None


class Run:
    """A context that owns a run's resources: its signal handlers and, after `setting_up`, its locked folder."""

    storage: Storage

    def __init__(self, config: Plan, options: Options):
        self.config = config
        self.options = options
        self.preemption = processes.Preemption(options.should_stop)
        self.setup_seconds = 0.0
        self.slow_steps: SlowStepWatch | None = None  # if `--link` has predicted the time of a step
        self.hosts: Hosts | None = None  # if each process keeps its checkpoints in its own folder
        self._resources = contextlib.ExitStack()

    def __enter__(self) -> "Run":
        require_granted_accelerators()
        if self.options.wandb is not None:
            tracking.import_wandb()  # raises now instead of after the set-up
        self._resources.enter_context(changes.scope())
        processes.compile_alike_on_cpus()
        self._cache_folder = use_compilation_cache()
        self.at_end(lambda: add_checksums(self._cache_folder))
        self.at_end(close_log)
        self._resources.enter_context(self.preemption)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        # Log the error before closing the resources, while the log can still be uploaded to a bucket.
        if isinstance(error, Exception) and not isinstance(error, processes.Preempted):
            log_traceback(error)  # also for `USER_ERRORS`, since JAX's errors and our bugs may be `ValueError`s
        if isinstance(error, Exception):
            LOG.error(for_terminal(str(error)))
        self._resources.close()

    def at_end(self, callback: Callable[[], object]) -> None:
        """Register a callback that runs when the run ends, also after an error."""
        self._resources.callback(callback)

    @contextlib.contextmanager
    def setting_up(
        self, workdir: str | os.PathLike, identity: Mapping[str, Any] | None = None, *, needs_one_folder: bool = False
    ) -> Iterator[None]:
        """Open and lock the folder for a block that sets the run up. SIGTERM ends it with `Preempted`.

        All processes must agree on config, code, versions and `identity`. That is checked first, so that a mismatch
        does not show only after minutes of reading data.
        """
        began = time.perf_counter()
        is_saved = self.config.checkpoint.every is not None
        if is_saved:
            processes.require_joined()
        with self.preemption.setting_up():
            with processes.agreement() as fields:
                tasks.require_outside_data(self.config, workdir)
                fields |= {**run_identity(self.config), **(identity or {}), "`workdir` in a bucket": is_bucket(workdir)}
                self.storage = open_storage(workdir)
                self.at_end(self.storage.close)
                processes.log_to(self.storage.local)
            self._take_folder(needs_one_folder)
            self.storage.start()
            turn_off_unless_shared()
            try:
                yield
            finally:  # the workdir alone also resumes a run that was stopped in its set-up
                remember_code(self.config)
        self.at_end(lambda: remember_code(self.config))  # with the modules that training has imported
        if is_saved and not self.preemption.can_be_asked:
            processes.say(
                "WARNING: outside the main thread, SIGTERM and Ctrl-C end this run without a save: pass "
                "`should_stop=event.is_set`, and set that event in your handler of the signal."
            )
        add_checksums(self._cache_folder)
        self.setup_seconds = time.perf_counter() - began

    def reconcile_folders(self) -> None:
        """Bring the processes' own folders to the checkpoint from which all go on."""
        self.hosts = hosts.reconcile(self.storage.local, may_resize=self.options.resume.matrix is not None)

    def _take_folder(self, needs_one_folder: bool) -> None:
        """Find out whether the processes share their folder, and lock it, or else each its own."""
        root = self.storage.root
        saves_to_disk = self.config.checkpoint.every is not None and not is_bucket(root)
        has_own_folders = saves_to_disk and hosts.have_own_folders(pathlib.Path(root))
        if has_own_folders and needs_one_folder:
            raise ValueError(
                f"`workdir` must be one folder that all processes share, but some do not see in {root} what process 0 "
                "writes there: name a folder that all hosts mount, or one in a bucket."
            )
        with processes.agreement():  # locking may block, so it comes after all comparisons
            if has_own_folders or processes.is_first():
                self.storage.lock()
                if saves_to_disk and not has_own_folders:  # left by a start without a shared folder that saved nothing
                    (self.storage.local / HOST).unlink(missing_ok=True)
        if has_own_folders:
            self.reconcile_folders()
        else:
            self._require_same_checkpoints()

    def _require_same_checkpoints(self) -> None:
        """Raise if the processes see different checkpoints, or if some exist although saving is turned off."""
        with processes.agreement() as fields:
            saved = checkpoints.steps(self.storage.root)
            fields["the list of checkpoints in the shared `workdir`"] = saved
        if saved:
            require_saving(self.config, self.storage.root)


def require_saving(config: Plan, root: RunPath) -> None:
    """Raise `ValueError` if the config turns saving off for a run that has checkpoints."""
    if config.checkpoint.every is None:
        raise ValueError(
            f"`config.checkpoint.every` must be a number where `workdir` has checkpoints, got None and {root}: "
            "--config.checkpoint.every=100 goes on with that run, another `workdir` begins a new one."
        )


@contextlib.contextmanager
def as_command(
    *,
    mistakes: tuple[type[Exception], ...] = (),
    passing: tuple[type[Exception], ...] = (),
    passing_code: int = processes.PREEMPTED,
) -> Iterator[None]:
    """Wrap a training command, turning its exceptions into error messages and exit codes.

    `USER_ERRORS` and `mistakes` are user errors, which are reported in one sentence (--verbosity=1 adds the traceback).
    `Preempted` and the `passing` errors are transient: they exit with `passing_code`, and the command may be rerun.
    """
    processes.choose_platform()
    try:
        prepare_gpus()
        with changes.scope(undo=False):
            yield
    except (processes.Preempted, *passing) as error:
        _exit_to_be_rerun(error, passing_code)
    except (*USER_ERRORS, *mistakes) as error:
        logging.debug("", exc_info=True)
        processes.leave(f"error: {_format_error(error)}")
    except KeyboardInterrupt:
        if jax.process_count() > 1:
            processes.leave(INTERRUPTED)
        raise ExitAtOnce(INTERRUPTED) from None  # another thread may still be compiling
    except Exception as error:
        if isinstance(error, jax.errors.JaxRuntimeError) and "RESOURCE_EXHAUSTED" in str(error):
            logging.debug("", exc_info=True)
            cause = str(error).partition("\n")[0].rstrip(".")
            processes.leave(f"error: {cause}. `crossover-jax preflight` with the same flags says what fits.")
        if jax.process_count() == 1:
            raise
        processes.leave(traceback.format_exc())


def _exit_to_be_rerun(error: BaseException, code: int) -> NoReturn:
    """Show a transient error, and exit with the code that tells a launcher whether to start the command again."""
    processes.show(str(error))
    if isinstance(error, KeyboardInterrupt):  # launchers must not restart a run after Ctrl-C
        code = INTERRUPTED
    if isinstance(error, processes.SetUpPreempted):  # another thread may still be compiling
        raise ExitAtOnce(code) from None
    # An error with a cause was raised only in this process, and a regular exit would wait for all the others.
    if error.__cause__ is not None:
        processes.leave(code)
    raise SystemExit(code) from None


def _format_error(error: Exception) -> str:
    """Format an exception for the user; an `OSError` gets its file first and no error number.

    >>> _format_error(PermissionError(13, "Permission denied", "run/logs"))
    'run/logs cannot be used: Permission denied.'
    """
    if isinstance(error, OSError) and error.strerror and error.filename:
        return f"{error.filename} cannot be used: {error.strerror}."
    return str(error)
