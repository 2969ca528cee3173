"""Export one model from a run's checkpoint, for users who do not have this library.

    crossover-jax export runs/fashion_mnist models/fashion_mnist
    crossover-jax export runs/fashion_mnist models/worker_3 --step=best --workers=3

    OUT/model         orbax: nested dicts "params" and "model_state" of numpy arrays
    OUT/README.md     the model card: what it is, how good it is, and the lines that load it
    OUT/config.json   the config of the run, by dotted names
    OUT/training.json what `eval` needs to rebuild the task; every kind of export has it

A task with an `export` of its own, such as a language model, writes other files. The host holds one model at a time.

Without the run's data, the model is written all the same, with the metrics that the run has logged.

No worker ever ran the averaged model, so its BatchNorm statistics are recomputed unless --batch_norm=average. The new
ones are kept if they score no worse on the held-out data.
"""

import argparse
import contextlib
import dataclasses
import itertools
import json
import math
import os
import pathlib
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
from absl import logging

from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.reporting.verdict import History
from crossover_jax.trainer.tasks.master_weights import in_task_dtypes

if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[2])

import crossover_jax as cj
from crossover_jax.commands.parser import parse
from crossover_jax.commands.tools import BATCH_NORM, EVALUATE, EXPORT, EXPORT_DTYPES
from crossover_jax.trainer import checkpoints, data, models, processes, tasks
from crossover_jax.trainer.checkpoints import Damaged, stored_run
from crossover_jax.trainer.checkpoints.averaging import Model, StoredModels
from crossover_jax.trainer.checkpoints.costs import chunked_save_args
from crossover_jax.trainer.checkpoints.model import Restored, open_stored_models, read_at_step, restore  # noqa: F401  # for callers
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.core.worker_sample import draw_sample
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.outputs import check_vacant, publish
from crossover_jax.trainer.files.paths import RunPath, run_path
from crossover_jax.trainer.files.variables import WEIGHTS_FOLDER
from crossover_jax.trainer.files.variables import to_plain_dicts as plain
from crossover_jax.trainer.files.workdir import Row, require_outside_checkpoints
from crossover_jax.trainer.hardware.memory import enlarge_pool
from crossover_jax.trainer.loop import goodness
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.reporting import card, report
from crossover_jax.trainer.reporting.figures import HeldOut, cast_like, make_figures, mean_metrics, row_at, workers_row
from crossover_jax.trainer.reporting.summary import Figures, format_summary, task_card, verdict_text
from crossover_jax.trainer.task import Task, Trained, Variables, get_language_model
from crossover_jax.trainer.tasks import batch_norm as task_statistics
from crossover_jax.trainer.tasks.loss import loss_terms
from crossover_jax.trainer.tasks.variables import place, to_shape_dtype

PyTree = Any
BATCH = 256  # examples per forward pass: a single device may export what many devices trained
# Numbers of weights up to which a model is evaluated by default.
ALWAYS_EVALUATED_SIZE = 10**7
# This larger limit applies if the run has logged no metrics for the model. It does not apply to a fully fine-tuned
# language model, whose export must need little memory.
MAX_EVALUATED_SIZE = 5 * 10**8


class Subject(NamedTuple):
    """Whose model is exported."""

    description: str  # the beginning of the card's first sentence
    keeps_statistics: bool = False  # whether BatchNorm's statistics are final, and so are never recalibrated
    fetch: Callable[..., PyTree] | None = None  # `fetch(like=params)` gives parameters that replace the stored ones


def describe_workers(record: Record, worker: int | None) -> Subject:
    """Describe one worker's model of a checkpoint of `train`, or with None the workers' mean."""
    if record.written_by:
        raise ValueError(
            f"`WORKDIR` must hold a run of `train`, got {record.location}, {record.written_by}'s: export it by "
            "`crossover-jax export` or `trainer.export`."
        )
    if record.num_workers == 1:
        return Subject("The model of one worker")
    workers = f"{record.num_workers} workers"
    return Subject(
        f"The average of the models of {workers}" if worker is None else f"Worker {worker}, one of {workers},"
    )


class _Request(NamedTuple):
    """The checked arguments of `export` that say which model is wanted."""

    worker: int | None  # None: the mean
    subject: Subject
    batch_norm: str
    examples: int
    merge: bool
    dtype: str | None
    evaluate: str
    needs_data: bool  # whether the user has asked for an evaluation, or has named the run's task
    has_data_dir: bool
    allow: Collection[str]


@changes.scope()
def export(
    workdir: str | os.PathLike,
    out: str | os.PathLike,
    *,
    task: Task | Callable[..., Task] | str | None = None,
    algorithm: Callable[..., cj.Algorithm] | str | None = None,
    step: str | int = "last",
    workers: str | int = "mean",
    merge: bool = False,
    dtype: str | None = None,
    evaluate: str | bool = "auto",
    batch_norm: str = "recalibrate",
    examples: int = 8192,
    data_dir: str | None = None,
    base: str | None = None,
    trust_code: bool = False,
    allow_config_change: Collection[str] = (),
    describe: Callable[[Record, int | None], Subject] = describe_workers,
) -> Figures:
    """Write one model of a run, as `crossover-jax export` does: completely or not at all.

    Args:
      workdir: the run's folder, or gs://BUCKET/FOLDER.
      out: a new or empty folder. In a bucket, the export is complete when it has its README.md.
      task: the run's task, if it was passed to `train` or its file has moved. Without it, the model is not evaluated
        and `Task.export` is not called. A language model is still written.
      algorithm: the run's algorithm, in the same cases as `task`. Needed only if it defines its own `model`.
      step: a number, "best", or "last".
      workers: "mean", or the number of a worker.
      merge: whether to fold an adapter into its frozen base.
      dtype: of the exported parameters, such as "bfloat16". None: as they were trained.
      evaluate: "yes", "no", or "auto", with which a large model has the metrics that the run has recorded.
      batch_norm: "recalibrate" the statistics for this model if that scores no worse, or "average" the workers'.
      examples: how many training examples are used for recalibration.
      data_dir: where the run's data are now.
      base: where the model that the run began from is now: a folder, or OWNER/MODEL@COMMIT.
      trust_code: import the Python files that the run names, even if you have not trained with them.
      allow_config_change: "task" and "tokenizer" accept one that is not the same as in training.
      describe: says whose model a checkpoint's record and the chosen worker stand for, or refuses them.

    Returns:
      The held-out metrics. `loss` is NaN if neither the run nor the export has evaluated this model.

    Raises:
      ValueError: for an impossible request.
      Damaged, checkpoints.Unreadable, BucketError, data.DataMissing: if something cannot be read.
    """
    root = run_path("WORKDIR", workdir)
    target = run_path("OUT", out)
    if isinstance(target, pathlib.Path):
        target = target.resolve()  # orbax takes no relative path
    if isinstance(evaluate, bool):
        evaluate = "yes" if evaluate else "no"
    _require_choice("batch_norm", batch_norm, BATCH_NORM)
    _require_choice("evaluate", evaluate, EVALUATE)
    if dtype is not None:
        _require_choice("dtype", dtype, EXPORT_DTYPES)
    if examples < 1:
        raise ValueError(f"`--examples` must be at least 1, got {examples}.")
    needs_data = evaluate == "yes" or task is not None
    require_outside_checkpoints("OUT", target)
    check_vacant(target)

    def export_step(number: int) -> Figures:
        record = checkpoints.load_record(root, number)
        config = stored_run.rebuild_config(
            record, base=base, data_dir=data_dir, task=task, algorithm=algorithm, trust_code=trust_code
        )
        worker = parse_worker(workers, record)
        subject = describe(record, worker)
        request = _Request(
            worker,
            subject,
            batch_norm,
            examples,
            merge,
            dtype,
            evaluate,
            needs_data,
            bool(data_dir),
            allow_config_change,
        )
        return _export(root, target, record, config, request)

    return read_at_step(root, str(step), export_step)


def parse_worker(workers: str | int, record: Record) -> int | None:
    """Return the worker that `--workers` selects from a checkpoint, or None for the mean."""
    if workers == "mean":
        return None
    if not str(workers).isdecimal():
        raise ValueError(f"`--workers` must be 'mean' or the number of a worker, got {workers!r}.")
    if record.single_replica:
        raise ValueError(
            f"`--workers` must be 'mean' for step {record.step}, which was stored as a single replica, got "
            f"{workers}: leave it out."
        )
    if record.hosts is not None:
        raise ValueError(f"`--workers` must be 'mean' for a run without a shared folder, got {workers}: leave it out.")
    if int(workers) >= record.num_workers:
        raise ValueError(f"`--workers` must be 'mean' or from 0 to {record.num_workers - 1}, got {workers}.")
    return int(workers)


def _require_choice(flag: str, value: str, choices: Sequence[str]) -> None:
    if value not in choices:
        raise ValueError(f"`--{flag}` must be one of {', '.join(choices)}, got {value!r}.")


def _export(workdir: RunPath, out: RunPath, record: Record, config: Plan, request: _Request) -> Figures:
    """Read one model from a checkpoint, recalibrate and evaluate it as requested, and write it to `out`.

    `record` is the checkpoint's. The card's metrics come from a new evaluation, or else from the row of
    metrics.jsonl that the run logged at this step.
    """
    task = stored_run.task_without_data(
        record, config, with_frozen=request.merge, is_optional=not request.needs_data, allow=request.allow
    )
    if request.merge and (task is None or task.frozen is None or task.export is None):
        raise ValueError(f"`--merge` must be left out for {workdir}, which has no adapter that its task could fold in.")
    stored = open_stored_models(workdir, record, config, task)
    row = row_at(workdir, record.step)
    recalibrates = _should_recalibrate(record, config, task, stored, request)
    # The logged metrics describe only the workers' mean with its original BatchNorm statistics.
    logged = mean_metrics(row) if request.worker is None and request.subject.fetch is None else {}
    evaluates = _should_evaluate(config, task, stored, request.evaluate, has_figures=bool(logged) and not recalibrates)
    if evaluates or recalibrates:
        try:
            task = add_run_data(record, config, task)
        except stored_run.INPUT_ERRORS as error:
            if request.needs_data or (recalibrates and request.has_data_dir):
                raise
            processes.say(f"WARNING: the model is exported without its data: {error}")
            evaluates = recalibrates = False
    is_logged_model = request.worker is None and request.subject.fetch is None and not recalibrates
    metrics = logged if is_logged_model else {}

    held_out = HeldOut(config, task, stored.shapes.params) if task is not None and evaluates else None
    is_single_replica = record.has_only_mean
    has_other_models = not is_single_replica and (stored.num_workers > 1 or not is_logged_model)
    worker_metrics = {}
    if held_out is not None and has_other_models and "eval/workers/loss" not in row:
        # Evaluate the workers first, so that their models are freed before the mean is read.
        worker_metrics = held_out.workers_row(stored)
    model = _read_model(stored, request)
    # Recalibrate BatchNorm, and keep the new statistics only if they score no worse on the held-out data.
    batch_norm_note = _describe_kept_statistics(model, config, task, request.worker)
    if task is not None and recalibrates:
        if recalibrated := _recalibrate_batch_norm(model, task, stored.shapes.params, config, request.examples):
            evaluator = held_out or HeldOut(
                config, _sample_eval_data(task, config, request.examples), stored.shapes.params
            )
            old_metrics, new_metrics = (
                _metrics_if_finite(evaluator, candidate) for candidate in (model, recalibrated[0])
            )
            del evaluator
            if objection := _explain_if_worse(task, old_metrics, new_metrics):
                processes.say(f"note: {objection}")
                batch_norm_note += f" {objection}"
            else:
                model, batch_norm_note = recalibrated
            if evaluates:
                metrics = old_metrics if objection else new_metrics
            elif objection:
                metrics = logged
        else:
            processes.say("note: the task's means and variances are no running averages, and are not recalibrated")
    if held_out is not None:
        if not (recalibrates and metrics):
            metrics = held_out.metrics(model)
        if not is_single_replica:
            worker_metrics = worker_metrics or workers_row([metrics])
        del held_out  # frees its copy of the frozen weights
    distance = row.get("consensus_distance", math.nan) if is_single_replica else model.consensus_distance
    figures = make_figures(record.step, metrics, row, worker_metrics, distance)
    if caveat := _describe_metrics_caveat(request, evaluates, bool(metrics)):
        how = "--evaluate=yes" if stored_run.is_available(config.task) else "Passing `task=`"
        processes.say(caveat if evaluates else f"{caveat} {how} evaluates it here.")
    if task is not None and request.dtype is None:
        model = model._replace(params=in_task_dtypes(task, model.params))
    history = History.from_json(record.history)
    warnings = history.warnings_for(record.step, figures.loss) if request.worker is None else []
    for warning in warnings:
        processes.say(f"WARNING: {warning}")
    remarks = f"{batch_norm_note} {caveat}".strip() + verdict_text(history.before, figures.metrics, warnings)
    _publish(out, record, task, model, figures, remarks, request)
    return figures


def _should_recalibrate(
    record: Record, config: Plan, task: Task | None, stored: StoredModels, request: _Request
) -> bool:
    """Decide whether the export recomputes the BatchNorm statistics."""
    if request.batch_norm != "recalibrate" or not task_statistics.find_layers(stored.shapes.model_state):
        return False
    if _has_frozen_statistics(config):  # the weights were trained with them
        return False
    if request.subject.keeps_statistics:
        return False
    if task is None or (tasks.get_task_kind(config).is_user_code and tasks.digests(task) != record.data):
        processes.say(
            "WARNING: BatchNorm keeps the running statistics of training: recalibrating them needs the task and the "
            "data of the run."
        )
        return False
    return True


def _should_evaluate(config: Plan, task: Task | None, stored: StoredModels, choice: str, *, has_figures: bool) -> bool:
    """Decide whether the export evaluates the model, by `--evaluate` and the model's size."""
    if choice != "auto":
        return choice == "yes"
    if task is None or not stored_run.is_available(config.task):
        return False
    if tasks.get_task_kind(config).has_named_data:  # its card describes the data
        return True
    num_weights = sum(math.prod(leaf.shape) for leaf in jax.tree.leaves((stored.shapes.params, task.frozen)))
    is_whole_language_model = get_language_model(task) is not None and task.frozen is None
    return num_weights <= (ALWAYS_EVALUATED_SIZE if has_figures or is_whole_language_model else MAX_EVALUATED_SIZE)


def add_run_data(record: Record, config: Plan, task: Task | None) -> Task:
    """Return the task with its data loaded, and raise `ValueError` if they are not the run's."""
    if task is None or task.eval_data is None or tasks.get_task_kind(config).has_named_data:
        return stored_run.task_with_data(record, config)
    stored_run.require_same_data(record, config, task)
    return task


def _read_model(stored: StoredModels, request: _Request) -> Model:
    """Read the requested model: one worker's, the workers' mean, or one whose parameters are fetched."""
    # With --merge the cast comes later, so that the sum of base and adapter is rounded only once.
    dtype = None if request.dtype is None or request.merge else jnp.dtype(request.dtype)
    if request.subject.fetch is None:
        return stored.read(request.worker, dtype=dtype)
    model = stored.read()
    mean = request.subject.fetch(like=jax.tree.map(lambda leaf: jnp.asarray(leaf[None]), model.params))
    return model._replace(params=jax.tree.map(lambda leaf: np.asarray(leaf, dtype)[0, ...], mean))


def _has_frozen_statistics(config: Plan) -> bool:
    """Return whether a built-in model was trained with frozen BatchNorm statistics."""
    return config.task is None and config.model.options.get("norm") == "frozen"


def _describe_kept_statistics(model: Model, config: Plan, task: Task | None, worker: int | None) -> str:
    """Return the card's sentence about a model state that was not recalibrated."""
    if not jax.tree.leaves(model.state):
        return "" if task is None or task.export else "The model has no BatchNorm."
    if _has_frozen_statistics(config):
        return "BatchNorm has the statistics of the starting model, which were frozen in training."
    averaged = ", averaged over the workers" if worker is None else ""
    if tasks.get_task_kind(config).is_user_code:
        return f"The model's state is that of training{averaged}."
    return f"BatchNorm has the running statistics of training{averaged}."


def _recalibrate_batch_norm(
    model: Model, task: Task, shapes: PyTree, config: Plan, examples: int
) -> tuple[Model, str] | None:
    """Recompute BatchNorm's statistics on training examples, and return the model and a sentence for its card."""
    train_set = task.train_data
    examples = min(examples, len(train_set))
    recalibrate, max_batch_size = models.recalibrate, BATCH
    if tasks.get_task_kind(config).is_user_code:  # a user's examples may be very large
        recalibrate, max_batch_size = task_statistics.recalibrate, min(BATCH, config.batch_size // config.num_workers)
    number = -(-examples // max_batch_size)
    size = examples // number
    batches = data.train_batches(train_set, batch_size=size, num_workers=1, seed=config.seed, augment=False)
    params = jax.device_put(cast_like(model.params, shapes))
    frozen = jax.tree.map(lambda leaf: place(leaf, to_shape_dtype(leaf)), task.frozen)

    def forward(state: PyTree, numbered_batch: tuple[int, PyTree]) -> PyTree:
        number, batch = numbered_batch
        terms = loss_terms(task.loss, Variables(params, state, frozen), batch, key=jax.random.key(number), train=True)
        return terms.state.state if isinstance(terms.state, Variables) else terms.state

    with contextlib.closing(batches):
        worker_batches = (jax.tree.map(lambda x: x[0], batch) for batch in itertools.islice(batches, number))
        state = recalibrate(forward, model.state, enumerate(worker_batches))
    if state is None:
        return None
    split = f"`{train_set.split}`" if isinstance(train_set, data.Dataset) else "the training data"
    return model._replace(state=jax.device_get(state)), (
        "BatchNorm has statistics that were made for this model: the mean and the biased variance of each layer's "
        f"input over {number * size} examples of {split} without augmentation, in {number} "
        f"{'batch' if number == 1 else 'batches'} of {size} which the layers below normalise each by its own."
    )


def _sample_eval_data(task: Task, config: Plan, examples: int) -> Task:
    """Reduce a task's held-out data to a sample, which is enough to compare two models."""
    unit = config.eval_batch_size if task.couples_examples else 1
    return dataclasses.replace(task, eval_data=draw_sample(task.eval_data, examples, unit))


def _explain_if_worse(task: Task, old: Row, new: Row) -> str | None:
    """Return why the recalibrated model's `new` metrics are worse than the `old`, or None if they are not.

    Recalibration can do harm because it runs the model in training mode. For example, dropout before a BatchNorm layer
    inflates the measured variance.
    """
    if task.scores is not None:
        old, new = (metrics and {**task.scores(metrics), **metrics} for metrics in (old, new))
    for best in ("-loss", task.best):
        if math.isfinite(goodness(old, best)) and not goodness(new, best) >= goodness(old, best):
            name = best.removeprefix("-")
            return (
                f"Recalibrated BatchNorm statistics were not kept, since their held-out {name} is "
                f"{new.get(name, math.nan):.4g}, against {old[name]:.4g}."
            )
    return None


def _metrics_if_finite(held_out: HeldOut, model: Model) -> Row:
    """Evaluate a model on the held-out data, or return {} if its loss is not finite."""
    try:
        return held_out.metrics(model)
    except Diverged:
        return {}


def _describe_metrics_caveat(request: _Request, evaluates: bool, has_figures: bool) -> str:
    """Say how the reported metrics differ from an evaluation of the exported files."""
    if not has_figures:
        return "This model was not evaluated."
    sentences = [] if evaluates else ["This model's metrics are those that the run recorded."]
    if request.dtype not in (None, "float32") and (request.merge or not evaluates):
        sentences.append(f"It was rounded to {request.dtype} after its evaluation.")
    return " ".join(sentences)


def _publish(
    out: RunPath, record: Record, task: Task | None, model: Model, figures: Figures, remarks: str, request: _Request
) -> None:
    """Write the model and its card, by the task's own `export` or as an orbax checkpoint."""
    if record.has_only_mean and "eval/workers/loss" not in figures.workers:
        record = record._replace(num_workers=1)  # the card then leaves out the workers' metrics, which are not known
    summary = format_summary(record, request.subject.description, figures, remarks)
    if task is not None and task.export is not None:
        variables = Variables(model.params, model.state, task.frozen)
        export_files = task.export

        def fill(folder: pathlib.Path) -> None:
            export_files(Trained(variables, folder, summary, request.merge, request.dtype))
            card.write_training(folder, record)

        publish(out, fill)
        return
    if task is None and record.model.has_own_export:
        processes.say(
            "WARNING: only the variables are written. For the task's own files, export again with the run's --task or "
            "--data_dir."
        )
    tree = plain({"params": model.params, "model_state": model.state})
    if task is not None and record.config.get("task") is None:
        readme = card.builtin_card(record, task.eval_data, summary)
    else:
        is_partial = record.data.startswith("frozen")
        readme = task_card(record, summary, card.leaf_table(tree), is_partial=is_partial)
    write(out, tree, readme, json.dumps(record.run_config, indent=2) + "\n", record)


def write(out: RunPath, tree: PyTree, readme: str, config: str, record: Record | None = None) -> None:
    """Write the model, its card and its config. Raises `ValueError` or `BucketError`.

    orbax holds a second copy of the model while it writes.
    """

    def fill(folder: pathlib.Path) -> None:
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(folder / WEIGHTS_FOLDER, tree, save_args=chunked_save_args(tree))
        (folder / "README.md").write_text(readme)
        (folder / "config.json").write_text(config)
        if record is not None:
            card.write_training(folder, record)

    publish(out, fill)


def _needs_accelerator(workdir: RunPath, evaluate: str, batch_norm: str) -> bool:
    """Decide from a checkpoint's record, without starting JAX, whether a CPU may be too slow for the export."""
    if evaluate == "yes":
        return True
    for step in checkpoints.steps(workdir):
        with contextlib.suppress(Damaged):
            record = checkpoints.load_record(workdir, step)
            if record.model.language:  # by default, only small ones are evaluated
                return False
            has_statistics = any(name.startswith("model_state") for name in record.leaves)
            return evaluate == "auto" or (batch_norm == "recalibrate" and has_statistics)
    return False


@contextlib.contextmanager
def exit_on_user_error() -> Iterator[None]:
    """End the process with one sentence for a user's mistake in the block. Anything else gives a traceback."""
    logging.set_verbosity(logging.WARNING)  # TFDS logs each file that it reads
    try:
        yield
    except (ValueError, OSError, data.DataMissing, Damaged, Diverged, BucketError) as error:
        sys.exit(for_terminal(f"error: {error}"))
    except MemoryError as error:
        sys.exit(f"error: this machine's memory must hold one model ({error}): export's --dtype=bfloat16 halves it.")


def main(argv: Sequence[str]) -> None:
    """Run the command `export`."""
    run_command(export, parse(EXPORT, argv, fail=sys.exit))


@changes.scope(undo=False)
def run_command(write_model: Callable[..., Figures], args: argparse.Namespace) -> None:
    """Call `write_model` with the flags of `export`, and print the model's metrics as a table."""
    with exit_on_user_error():
        if _needs_accelerator(run_path("WORKDIR", args.workdir), args.evaluate, args.batch_norm):
            enlarge_pool()
            processes.share_accelerator()
        else:
            processes.take_cpu()
        figures = write_model(**vars(args))
    row = figures.workers
    lines = {"exported": f"step {figures.step} to {args.out}"}
    lines |= {name: f"{value:.4f}" for name, value in figures.metrics.items()}
    name = "loss" if figures.accuracy is None else "accuracy"
    if row["consensus_distance"] > 0:  # else there is one worker, all are equal, or it is not known
        if f"eval/workers/{name}" in row:
            lines[f"{name}, workers"] = report.format_worker_range(row, name)
        lines["consensus distance"] = f"{row['consensus_distance']:.4f}"
    processes.say(report.table(lines))


if __name__ == "__main__":
    main(sys.argv[1:])
