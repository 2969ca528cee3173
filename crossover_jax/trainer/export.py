"""Export one model from a run's checkpoint, for users who have flax and orbax but not this library.

    crossover-jax export runs/fashion_mnist models/fashion_mnist
    crossover-jax export runs/fashion_mnist models/worker_3 --step=best --workers=3

    OUT/model         orbax: nested dicts "params" and "model_state" of numpy arrays
    OUT/README.md     the model card: what it is, how good it is, and the lines that load it
    OUT/config.json   the config of the run, by dotted names

No worker ever ran the averaged model, so its BatchNorm statistics are recomputed unless --batch_norm=average.
"""

import contextlib
import itertools
import os
import pathlib
import shutil
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import ml_collections
import numpy as np
import orbax.checkpoint as ocp
from absl import logging

if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[2])

import crossover_jax as cj
from crossover_jax import islands
from crossover_jax.commands.parser import parse
from crossover_jax.commands.tools import BATCH_NORM, EXPORT
from crossover_jax.islands.observe import OBSERVER
from crossover_jax.trainer import checkpoints, data, models, processes
from crossover_jax.trainer.checkpoints import Damaged
from crossover_jax.trainer.core.evaluate import make_evaluate
from crossover_jax.trainer.core.program import Program, load_data, make_program
from crossover_jax.trainer.core.settings import config_of
from crossover_jax.trainer.core.step import Diverged, TrainState
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.workdir import METRICS, Row, read_rows, readable
from crossover_jax.trainer.reporting import card, report

PyTree = Any
BATCH = 256  # examples per forward pass: a single device may export what many devices trained


class Restored(NamedTuple):
    """A checkpoint and everything built from its config. One device simulates the workers, whatever trained them."""

    record: dict[str, Any]
    config: ml_collections.ConfigDict
    train_set: data.Dataset
    eval_set: data.Dataset
    program: Program
    state: TrainState


class Figures(NamedTuple):
    """How good the exported model is, and how good its workers are."""

    step: int
    accuracy: float
    loss: float
    workers: Row  # with the keys of metrics.jsonl
    source: str  # where their metrics come from


def export(
    workdir: str | os.PathLike,
    out: str | os.PathLike,
    *,
    step: str = "last",
    workers: str = "mean",
    batch_norm: str = "recalibrate",
    examples: int = 8192,
    data_dir: str | None = None,
    roster: str | None = None,
    keys: str | None = None,
    plain_text: bool = False,
) -> Figures:
    """Write a model of the run in `workdir` to the folder `out`, which must be new or empty: completely or not at all.

    Both may begin with gs://. A bucket cannot rename a folder: there the export is complete when it has its README.md.

    `step` is a number, "best" or "last" (the newest undamaged checkpoint). `workers` is "mean" or the number of a
    worker. With the `roster` of running islands, `workdir` is that of one island and the model is the mean of all. Then
    pass the folder of their `keys`, or `plain_text` if they have none. Raises `ValueError` for an impossible request,
    `Damaged`, `BucketError`, `data.DataMissing` and `islands.LinkError`.
    """
    workdir = run_path("WORKDIR", workdir)
    out = run_path("OUT", out)
    if isinstance(out, pathlib.Path):
        out = out.resolve()  # orbax takes no relative path
    if batch_norm not in BATCH_NORM:
        raise ValueError(f"`--batch_norm` must be one of {', '.join(BATCH_NORM)}, got {batch_norm!r}.")
    if examples < 1:
        raise ValueError(f"`--examples` must be at least 1, got {examples}.")
    if workers != "mean" and not workers.isdecimal():
        raise ValueError(f"`--workers` must be 'mean' or the number of a worker, got {workers!r}.")
    if (roster is not None) != bool(keys) + plain_text:
        raise ValueError(
            "`--roster` must come with one of `--keys` and `--plain_text`, and they with it: what travels between "
            "islands is encrypted, or said not to be."
        )
    check_vacant(out)
    restored = restore(workdir, step, data_dir)
    num_workers = restored.record["num_workers"]
    if workers != "mean" and int(workers) >= num_workers:
        raise ValueError(f"`--workers` must be 'mean' or from 0 to {num_workers - 1}, got {workers}.")

    model_of = restored.program.algorithm.model
    of_workers = cj.per_worker(lambda s: (model_of(s.params, s.algorithm), s.model_state), num_workers, donate=False)
    own = of_workers(restored.state)
    if roster is not None:
        tls = islands.Tls.of(keys, OBSERVER) if keys else None
        own = islands.gather_mean(islands.roster_of(roster), like=own[0], tls=tls), own[1]
    params, model_state = cj.mean_over_workers(own) if workers == "mean" else cj.one_worker(own, int(workers))
    model_state, statistics = _statistics(restored, params, model_state, workers, batch_norm, examples)
    figures = evaluate(workdir, restored, own[0], params, model_state)
    tree = plain({"params": params, "model_state": model_state})
    what = "islands" if roster is not None else workers
    write(out, tree, _card(restored, what, figures, statistics, tree), card.config_text(restored.record))
    return figures


def _statistics(
    restored: Restored, params: PyTree, model_state: PyTree, workers: str, batch_norm: str, examples: int
) -> tuple[PyTree, str]:
    """The exported model's BatchNorm statistics, and a sentence about where they come from."""
    if not jax.tree.leaves(model_state):
        return model_state, "The model has no BatchNorm."
    if batch_norm == "average":
        averaged = ", averaged over the workers" if workers == "mean" else ""
        return model_state, f"BatchNorm has the running statistics of training{averaged}."
    model_state, (number, size) = recalibrated(restored, params, model_state, examples)
    return model_state, (
        "BatchNorm has statistics that were made for this model: the mean and the biased variance of each layer's "
        f"input over {number * size} examples of `{restored.train_set.split}` without augmentation, in {number} "
        f"batches of {size} which the layers below normalise each by its own."
    )


def _card(restored: Restored, workers: str, figures: Figures, statistics: str, tree: PyTree) -> str:
    record = restored.record
    of = f"{record['num_workers']} workers"
    what = f"The average of the models of {of}" if workers == "mean" else f"Worker {workers}, one of {of},"
    return card.fill(
        record,
        restored.eval_set,
        what="The average of the models of all islands" if workers == "islands" else what,
        epochs=record["examples"] / len(restored.train_set),
        figures=figures,
        statistics=statistics,
        leaves=card.leaf_table(tree),
    )


def restore(workdir: RunPath, step: str, data_dir: str | None = None) -> Restored:
    """The verified checkpoint of `step`. Raises `Damaged`; for "last" only if all checkpoints are damaged."""
    found = checkpoints.steps(workdir)
    if not found:
        raise ValueError(
            f"`WORKDIR` must hold the checkpoints of a run, got {workdir} without any: name a run's folder."
        )
    none_whole = f"`WORKDIR` must hold a whole checkpoint, got {workdir} where all {len(found)} are damaged."
    if step == "last":
        restored, _ = checkpoints.newest_whole(
            workdir,
            partial(restore_step, workdir, data_dir=data_dir),
            lambda _, error: processes.say(f"WARNING: {error}"),
        )
        if restored is None:
            raise Damaged(none_whole)
        return restored
    if step == "best":
        record, _ = checkpoints.newest_whole(workdir, partial(checkpoints.read_record, workdir))
        if record is None:
            raise Damaged(none_whole)
        if record["best"] is None:
            raise ValueError(
                f"`--step` must not be 'best' where {workdir} has no evaluation up to step {record['step']}: name one."
            )
        step = str(record["best"][0])
    if step not in map(str, found):
        raise ValueError(
            f"`--step` must be 'last', 'best' or a checkpoint of {workdir}, {', '.join(map(str, found))}, got {step}."
        )
    return restore_step(workdir, int(step), data_dir)


def restore_step(workdir: RunPath, step: int, data_dir: str | None) -> Restored:
    """One checkpoint. Raises `Damaged`, and `ValueError` if the data differ from those of the run."""
    try:
        record = checkpoints.read_record(workdir, step)
        config, workers = config_from(record), record["num_workers"]
        config.dataset.data_dir = os.fspath(data_dir or config.dataset.data_dir)
        train_set, eval_set = load_data(config)
        digests = ", ".join(dataset.digest for dataset in (train_set, eval_set))
        if digests != record["config"]["data"]:
            raise ValueError(
                f"`--data_dir` must hold the data of the run, {record['config']['data']}, got {digests} in "
                f"{config.dataset.data_dir}: name the folder that it was trained from."
            )
        program = make_program(config, train_set, workers, 1)
        state = checkpoints.restore(workdir, record, cj.abstract_copies(program.shapes, workers))
        checkpoints.verify(record, state)
    except Damaged as error:
        raise Damaged(f"the checkpoint of step {step} in {workdir} is damaged: {error}; name another --step.") from None
    return Restored(record, config, train_set, eval_set, program, state)


def config_from(record: dict[str, Any]) -> ml_collections.ConfigDict:
    """The config of the run, with undivided batches in BatchNorm: evaluation does not need the division.

    >>> config = config_from({"config": {"seed": 3, "model.options.bn_groups": 8, "data": "mnist"}})
    >>> config.seed, config.model.options.bn_groups
    (3, 1)
    """
    config = config_of(card.recorded_config(record))
    if "bn_groups" in config.model.options:
        config.model.options.bn_groups = 1
    return config.lock()


def recalibrated(
    restored: Restored, params: PyTree, model_state: PyTree, examples: int
) -> tuple[PyTree, tuple[int, int]]:
    """Statistics of `params` over `examples` of the training set, and the (number, size) of the equal batches."""
    examples = min(examples, len(restored.train_set))
    number = -(-examples // BATCH)
    size = examples // number
    batches = data.train_batches(
        restored.train_set, batch_size=size, num_workers=1, seed=restored.config.seed, augment=False
    )

    def forward(model_state: PyTree, image: jax.Array) -> PyTree:
        return restored.program.apply(params, model_state, image, train=True)[1]

    images = (batch["image"][0] for batch in itertools.islice(batches, number))
    return models.recalibrate(forward, model_state, images), (number, size)


def evaluate(workdir: RunPath, restored: Restored, own: PyTree, params: PyTree, model_state: PyTree) -> Figures:
    """Evaluate the exported model. Its workers' metrics come from the run, or are computed if it has none here."""
    record, program = restored.record, restored.program
    step, size = record["step"], min(BATCH, restored.config.eval_batch_size)
    batches = partial(data.eval_batches, restored.eval_set, batch_size=size)
    as_it_is = program.algorithm._replace(model=lambda params, state: params)
    alone = jax.tree.map(lambda x: x[None], TrainState(params, model_state, ()))
    row = make_evaluate(program.predict, as_it_is, 1)(step, alone, batches())
    with readable(workdir) as folder:
        rows = read_rows(folder, step) if (folder / METRICS).is_file() else []
    if rows and rows[-1]["step"] == step and "eval/workers/accuracy" in rows[-1]:
        workers, source = rows[-1], f"from the run's `{METRICS}`"
    else:
        workers = make_evaluate(program.predict, program.algorithm, record["num_workers"])(
            step, restored.state, batches()
        )
        source = "computed from the checkpoint"
    workers = workers | {"consensus_distance": float(jax.device_get(cj.consensus_distance(own)))}
    return Figures(step, row["eval/mean/accuracy"], row["eval/mean/loss"], workers, source)


def plain(tree: PyTree) -> PyTree:
    """Dicts with string keys and numpy arrays, which orbax restores on any device."""
    if isinstance(tree, dict):
        return {str(name): plain(below) for name, below in tree.items()}
    return np.asarray(jax.device_get(tree))


def check_vacant(out: RunPath) -> None:
    """Raise `ValueError` if `out` exists and is not an empty folder, or if it cannot be created."""
    try:
        if is_bucket(out):
            is_empty = not buckets.children(out)
        else:
            is_empty = not (out.exists() and any(out.iterdir()))
            out.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ValueError(f"`OUT` must be a folder that can be written, got {out}: {error.strerror}.") from None
    if not is_empty:
        raise ValueError(f"`OUT` must be a new or an empty folder, got {out}, which is not empty: name another one.")


def write(out: RunPath, tree: PyTree, readme: str, config: str) -> None:
    """Write the model, its card and its config. Raises `ValueError` or `BucketError`."""
    if is_bucket(out):
        _write_to_bucket(out, tree, readme, config)
    else:
        _write_to_disk(pathlib.Path(out), tree, readme, config)


def _save(path: RunPath, tree: PyTree) -> None:
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(path, tree, force=True)  # over what an attempt during an outage has left


def _write_to_bucket(out: RunPath, tree: PyTree, readme: str, config: str) -> None:
    """Write the card last, so that it marks a complete export. After a failure, delete what was written."""
    buckets.write(out / "config.json", config.encode())  # first: orbax would not say what is wrong with a bucket
    try:
        buckets.patiently(out, partial(_save, out / "model", tree))
        buckets.write(out / "README.md", readme.encode())
    except BaseException:
        for delete in (partial(buckets.delete_folder, out / "model", patience=0.0), (out / "config.json").unlink):
            with contextlib.suppress(Exception):  # the first error says more
                delete()
        raise


def _write_to_disk(out: pathlib.Path, tree: PyTree, readme: str, config: str) -> None:
    """Write all files under another name first, so that `out` is complete or absent. Raises `ValueError`."""
    unfinished = out.with_name(f".{out.name}.{os.getpid()}")
    try:
        unfinished.mkdir()
        _save(unfinished / "model", tree)
        (unfinished / "README.md").write_text(readme)
        (unfinished / "config.json").write_text(config)
        unfinished.rename(out)  # replaces an empty folder
    except OSError as error:
        raise ValueError(f"`OUT` must be a folder that can be written, got {out}: {error.strerror}.") from None
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def main(argv: Sequence[str]) -> None:
    """Reports a user's mistake in one sentence, and anything else as a traceback."""
    args = parse(EXPORT, argv, fail=sys.exit)
    processes.choose_platform()
    logging.set_verbosity(logging.WARNING)  # TFDS logs each file that it reads
    try:
        figures = export(**vars(args))
    except (ValueError, data.DataMissing, Damaged, Diverged, BucketError, islands.LinkError) as error:
        sys.exit(f"error: {error}")
    row = figures.workers
    lines = {
        "exported": f"step {figures.step} to {args.out}",
        "accuracy": f"{figures.accuracy:.4f}",
        "loss": f"{figures.loss:.4f}",
        "accuracy, workers": f"{row['eval/workers/accuracy']:.4f}, from {row['eval/workers/accuracy_min']:.4f} to "
        f"{row['eval/workers/accuracy_max']:.4f}",
        "consensus distance": f"{row['consensus_distance']:.4f}",
    }
    processes.say(report.table(lines))


if __name__ == "__main__":
    main(sys.argv[1:])
