"""Train a model by AllReduce-SGD, SGP, Crossover-SGD or a related algorithm, on a mesh or simulated on one device.

python -m experiments.train --config=experiments/configs/fashion_mnist.py --workdir=runs/fashion_mnist

--config.num_workers=4 sets one key. experiments/configs/default.py explains all keys; --helpfull lists the other flags.
"""

import contextlib
import gc
import itertools
import json
import pathlib
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import ml_collections
from absl import app, logging
from absl import flags as absl_flags

if not __package__:  # `python experiments/train.py`: import from the folder above, like `-m experiments.train`
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[2])

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, data, flags, processes
from crossover_jax.trainer.checkpoints import Checkpoints, NotSaved
from crossover_jax.trainer.checkpoints.resume import SAME, Resume, Start, first_or_restored
from crossover_jax.trainer.core.evaluate import make_evaluate, on_split
from crossover_jax.trainer.core.program import (
    Program,
    load_data,
    make_program,
    place_workers,
    steps_of,
    train_batches,
    wire_bytes_per_step,
)
from crossover_jax.trainer.core.settings import (
    as_json,
    check_settings,
    device_counts,
    fingerprint,
    run_identity,
    versions,
)
from crossover_jax.trainer.core.step import Diverged, TrainState, fetch
from crossover_jax.trainer.files.workdir import CONFIG, METRICS, locked, open_workdir, require_no_rows, rewrite
from crossover_jax.trainer.reporting import report, tracking
from crossover_jax.trainer.reporting.profiling import Profile

PyTree = Any


class Preempted(Exception):
    """The run was told to end, and can be resumed."""


class Job(NamedTuple):
    """Everything that a run needs besides its state."""

    config: ml_collections.ConfigDict
    workdir: pathlib.Path
    program: Program
    step: Callable  # compiled
    batches: Callable[[int, int], Iterator[PyTree]]  # (first step, rollbacks) ->
    evaluate: Callable[[int, TrainState], report.Row]
    num_steps: int
    steps_per_epoch: float
    provenance: dict[str, Any]  # versions, and digests of what the settings produced


def train(
    config: ml_collections.ConfigDict,
    workdir: str | pathlib.Path,
    *,
    devices: Sequence[jax.Device] | None = None,
    resume: Resume = SAME,
    profile: bool = False,
    wandb: str | None = None,
) -> tuple[TrainState, list[report.Row]]:
    """Run the experiment on `devices` (default: all). Returns the workers' last state and the rows of metrics.

    If `workdir` has checkpoints of this config, the run resumes from the newest undamaged one. Raises `ValueError` for
    settings that do not fit together or differ from the checkpoints', `data.DataMissing`, `Diverged`, `NotSaved` and
    `report.Unwritten` if the results would be lost, and `Preempted` after SIGTERM.
    """
    began = time.perf_counter()
    if wandb is not None:
        tracking.library()  # raises now instead of after the set-up
    with contextlib.ExitStack() as stack:
        preemption = stack.enter_context(processes.Preemption())  # a SIGTERM during set-up counts, or before a rollback
        workdir = open_run(config, workdir, stack)
        job, start_from = set_up(config, workdir, devices, resume)
        start, attempt = start_from(), 0
        if start.step > job.num_steps:
            raise ValueError(
                f"`config.steps` must be at least the {start.step} that the run in `workdir` has behind it, got "
                f"{job.num_steps}."
            )
        if start.step % config.period:
            raise ValueError(
                f"`config.period` must divide the {start.step} steps that the run in `workdir` has behind it, got "
                f"{config.period}."
            )
        setup = time.perf_counter() - began
        many = f"{jax.process_count()} processes, {jax.device_count()} devices, " if jax.process_count() > 1 else ""
        behind = f" behind step {start.step}" if start.step else ""
        processes.say(f"{many}set up in {setup:.0f} s; training {job.num_steps - start.step} steps{behind}")
        while True:
            try:
                state, log = run(job, start, profile, wandb, preemption)
                break
            except Diverged as error:
                attempt = max(attempt, start.rollbacks) + 1
                if config.on_nan == "stop" or attempt > config.max_rollbacks or not checkpoints.steps(workdir):
                    raise
                told = str(error)
            gc.collect()  # the error's traceback kept the diverged state in memory
            start = start_from()._replace(rollbacks=attempt)
            processes.say(f"WARNING: {told}\nrollback {attempt} to step {start.step}, the data in another order")

    # Empty on the other processes if the run had already ended; without evaluation if `steps` was lowered to its end.
    if log.rows and "eval/mean/accuracy" in log.rows[-1]:
        processes.say(report.table(results(config, log, setup)))
    return state, log.rows


def open_run(
    config: ml_collections.ConfigDict, workdir: str | pathlib.Path, stack: contextlib.ExitStack
) -> pathlib.Path:
    """The folder, locked for this run until `stack` ends. All processes must agree on config, code and versions."""
    with processes.agreement() as fields:  # now, not after minutes of reading data
        fields |= run_identity(config)
        folder = open_workdir(workdir)
        if processes.is_first():
            stack.enter_context(locked(folder))
        processes.log_to(folder)
        fields["the list of checkpoints in the shared `workdir`"] = saved = checkpoints.steps(folder)
        if not saved:
            require_no_rows(folder)
        elif config.checkpoint.every is None:
            raise ValueError(
                f"`config.checkpoint.every` must be a number where `workdir` has checkpoints, got None and {folder}: "
                "--config.checkpoint.every=100 goes on with that run, another `workdir` begins a new one."
            )
    return folder


def set_up(
    config: ml_collections.ConfigDict, workdir: pathlib.Path, devices: Sequence[jax.Device] | None, resume: Resume
) -> tuple[Job, Callable[[], Start]]:
    """The job with its compiled step, and its starting point. All processes must agree on what the settings produce."""
    with processes.agreement() as fields:
        check_settings(config)
        workers = place_workers(config, jax.devices() if devices is None else devices)
        train_set, eval_set = load_data(config)
        num_steps = steps_of(config, train_set)
        program = make_program(config, train_set, workers, num_steps)
        fields |= fingerprint(config, program, train_set, eval_set)
    provenance = {**versions(), **fields, "devices of each process": device_counts()}

    def batches(first_step: int, rollbacks: int) -> Iterator[PyTree]:
        single = train_batches(config, train_set, program.batch_part, first_step, rollbacks)
        return map(program.place_batch, iter(lambda: list(itertools.islice(single, config.period)), []))

    evaluate = make_evaluate(program.predict, program.algorithm, workers, program.specs)
    evaluate = on_split(evaluate, eval_set, config.eval_batch_size)
    like = cj.abstract_copies(program.shapes, workers, specs=program.specs)
    step = program.step.lower(like, next(batches(0, 0)), program.place_step(0)).compile()
    per_epoch = len(train_set) / config.batch_size
    job = Job(config, workdir, program, step, batches, evaluate, num_steps, per_epoch, provenance)
    return job, partial(first_or_restored, workdir, config, program, workers, provenance, resume)


def run(
    job: Job, start: Start, profile: bool, wandb: str | None, preemption: processes.Preemption
) -> tuple[TrainState, report.Log]:
    """Run all steps from `start` on. Raises `Diverged` and, after SIGTERM, `Preempted`."""
    config, program, workdir = job.config, job.program, job.workdir
    title = f"{config.algorithm}, {config.num_workers} workers, {config.model.name} on {config.dataset.name}"
    tracks = wandb is not None and processes.is_first()
    log = report.Log(
        workdir if processes.is_first() else None,
        title=title,
        num_steps=job.num_steps,
        batch_size=config.batch_size,
        num_workers=config.num_workers,
        tokens_per_example=config.dataset.sequence if config.dataset.name == "text" else None,
        steps_per_epoch=job.steps_per_epoch,
        wire_bytes_per_step=wire_bytes_per_step(program.algorithm, program.shapes.params, config),
        first_step=start.step,
        state=start.log,
        wandb=tracking.Wandb(wandb, workdir, title, as_json(config)) if tracks else None,
    )
    if processes.is_first():
        with report.saying(CONFIG):
            rewrite(workdir / CONFIG, json.dumps(as_json(config), indent=1))
    every, state, best = config.checkpoint.every, start.state, start.best
    saved_best = best
    with (
        contextlib.closing(log),
        contextlib.closing(Profile(workdir, start.step, is_wanted=profile)) as recording,
        jax.transfer_guard("disallow"),
    ):
        saves = Checkpoints(workdir, config.checkpoint.keep, best and best[0]) if every else None

        def save(step: int) -> None:
            if saves is not None:
                with report.saying(METRICS):  # no checkpoint may be newer than its rows
                    log.retry()
                record = {
                    "examples": step * config.batch_size,
                    "rollbacks": start.rollbacks,
                    "num_workers": config.num_workers,
                    "config": as_json(config) | {"data": job.provenance["data"]},
                    "provenance": job.provenance,
                    "best": best,
                    "log": log.state(),
                }
                saves.save(step, state, record, is_best=best is not None and best[0] == step)

        with contextlib.closing(saves) if saves is not None else contextlib.nullcontext():
            if start.step == 0 and saves is not None and saves.last is None:
                save(0)  # before the first row: metrics without a checkpoint match no config
                saves.wait()
            unread: list[PyTree] = []
            period = config.period
            ends_of_periods = range(start.step + period, job.num_steps + 1, period)
            for step, batch in zip(ends_of_periods, job.batches(start.step, start.rollbacks), strict=False):
                with recording.named(step):
                    state, metrics = job.step(state, batch, program.place_step(step - period))
                recording.end(step, metrics)
                # One period late: the device always has the next one queued, and at most two periods of batches wait.
                jax.block_until_ready(unread[-1:])
                unread.append(metrics)
                log.tick(period)
                ends = preemption.reached(step)
                evaluates = step == job.num_steps or is_due(step, config.eval_every * job.steps_per_epoch, period)
                has_row = evaluates or is_due(step, config.log_every, period)
                is_saved = ends or step == job.num_steps or (every and is_due(step, every, period))
                if has_row or is_saved:
                    log.add(fetch(step - period * len(unread) + 1, unread, program.leaves))
                    unread = []
                if saves is not None and (evaluates or is_saved):  # a model that could not be saved is not the best
                    best = saved_best = best if saves.wait() else saved_best
                if has_row:
                    row = log.row(step, partial(job.evaluate, step, state) if evaluates else None)
                    if evaluates and (best is None or goodness(row) > best[1]):
                        best, is_saved = (step, goodness(row)), True
                if is_saved:
                    save(step)
                if ends and step < job.num_steps:
                    raise Preempted(f"ended at step {step} of {job.num_steps} by SIGTERM: {left(saves, step)}")
            log.end()
            if saves is not None:
                saves.end()
    return state, log


def left(saves: Checkpoints | None, step: int) -> str:
    """Says what a run that ends early leaves behind."""
    if saves is None:
        return "without checkpoints (`config.checkpoint.every` is None) nothing of it is left."
    if saves.wait():
        return "the same command goes on from there."
    return f"the same command goes on from step {saves.last}, that of step {step} could not be saved."


def goodness(row: report.Row) -> float:
    """The averaged model's score, higher is better: its accuracy, or for text minus its bits per byte."""
    return -row["bits_per_byte"] if "bits_per_byte" in row else row["eval/mean/accuracy"]


def is_due(step: int, every: float, period: int = 1) -> bool:
    """Whether `step`, the last of a period, is the first one at or after a multiple of `every`.

    >>> [step for step in range(1, 8) if is_due(step, 2.5)]
    [3, 5]
    """
    return step // every > (step - period) // every


def results(config: ml_collections.ConfigDict, log: report.Log, setup: float) -> dict[str, str]:
    """The table at the end of a run."""
    row, seconds = log.rows[-1], log.seconds
    of_text = {}
    if "bits_per_byte" in row:
        of_text = {
            "bits per byte, averaged model": f"{row['bits_per_byte']:.4f}",
            "sent per worker and token": f"{row['wire_bytes_per_token']:.1f} bytes",
            "tokens per second": f"{row['tokens_per_second']:.0f}",
        }
    return {
        "algorithm": f"{config.algorithm}, {config.num_workers} workers",
        "steps": f"{row['step']} of {config.batch_size} examples, {row['epoch']:.2f} epochs",
        "accuracy, averaged model": f"{row['eval/mean/accuracy']:.4f}",
        "accuracy, workers": f"{row['eval/workers/accuracy']:.4f}, from {row['eval/workers/accuracy_min']:.4f} "
        f"to {row['eval/workers/accuracy_max']:.4f}",
        "consensus distance": f"{row['consensus_distance']:.4f}",
        "sent per worker and step": f"{row['wire_bytes_per_step'] / 1e6:.3f} MB",
        **of_text,
        "time": f"set-up {setup:.0f} s, training {seconds['training']:.0f} s, evaluation {seconds['evaluation']:.0f} s",
    }


def main(argv: list[str]) -> None:
    """Reports a user's mistake in one sentence (--verbosity=1 adds its traceback), anything else as a traceback."""
    del argv
    if not absl_flags.FLAGS["verbosity"].present:
        logging.set_verbosity(logging.WARNING)  # TFDS logs each file that it reads
    if flags.WORKDIR.value is None:
        sys.exit("error: --workdir must name the folder for metrics, events and curves.")
    try:
        flags.join_processes()
    except ValueError as error:
        sys.exit(f"error: {error}")
    try:
        train(
            flags.CONFIG.value,
            flags.WORKDIR.value,
            resume=Resume(flags.RESUME_WORKERS.value, flags.ALLOW_CONFIG_CHANGE.value),
            profile=flags.PROFILE.value,
            wandb=flags.WANDB.value,
        )
    except Preempted as error:
        processes.say(str(error))
        can_resume = flags.CONFIG.value.checkpoint.every is not None  # otherwise no launcher may start it again
        sys.exit(processes.PREEMPTED if can_resume else 128 + signal.SIGTERM)  # regular: all processes wait for it
    except (ValueError, data.DataMissing, Diverged, NotSaved, report.Unwritten, processes.Disagreement) as error:
        logging.debug("", exc_info=True)
        processes.leave(f"error: {error}")
    except KeyboardInterrupt:
        processes.leave(130)
    except Exception:
        if jax.process_count() == 1:
            raise
        processes.leave(traceback.format_exc())


if __name__ == "__main__":
    app.run(main, flags_parser=flags.parse_flags)
