"""The output of a run: its progress, and rows of metrics for people and programs.

workdir/metrics.jsonl   one row of metrics per line
workdir/events.*        the same for TensorBoard, in groups
workdir/status.json     the state of the run: the step from which it resumed, that of its last row, and its verdict
"""

import json
import pathlib
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from etils import epy

from crossover_jax.trainer.core.worker_sample import SAMPLE_SIZE
from crossover_jax.trainer.files.workdir import METRICS, STATUS, Row, append, read_rows, rewrite, warn_on_write_error
from crossover_jax.trainer.quoting import one_line
from crossover_jax.trainer.reporting.progress import Progress
from crossover_jax.trainer.reporting.tracking import Wandb

with epy.lazy_imports():  # it loads the clients of all clouds that are installed
    from tensorboardX import event_file_writer
    from tensorboardX.proto import event_pb2

EVENTS = "TensorBoard's file"
TAGS = {  # TensorBoard and other tools group tags by the part before the first slash
    "epoch": "progress/epoch",
    "learning_rate": "train/learning_rate",
    "examples_per_second": "progress/examples_per_second",
    "tokens_per_second": "progress/tokens_per_second",
    "wire_bytes_per_step": "sent/wire_bytes_per_step",
    "busiest_wire_bytes_per_step": "sent/busiest_wire_bytes_per_step",
    "wire_bytes_per_token": "sent/wire_bytes_per_token",
    "bits_per_byte": "eval/mean/bits_per_byte",
    "consensus_distance": "eval/workers/consensus_distance",
    "consensus_distance_estimate": "train/consensus_distance_estimate",
    "time": "progress/time",
    "step_seconds": "progress/step_seconds",
    "step_seconds_p99": "progress/step_seconds_p99",
    "checkpoint_bytes": "sent/checkpoint_bytes",
}


class Labels(NamedTuple):
    """How rows of metrics are shown."""

    tags: Mapping[str, str] = TAGS  # the names of metrics in TensorBoard and Weights & Biases
    counts: Sequence[str] = ()  # more metrics to show beside the progress bar, as they are
    worker: str | None = None  # the name of the worker whose model is evaluated, if it is not the mean


LABELS = Labels()


class Unwritten(Exception):
    """Rows of metrics could not be written and are lost."""


class Events:
    """Writes a TensorBoard event file, flushing each row so that it survives if the process is killed.

    (`tensorboardX.SummaryWriter` writes through a queue, and would lose rows that metrics.jsonl has.)
    """

    def __init__(self, workdir: pathlib.Path, first_step: int):
        self._writer = event_file_writer.EventsWriter(str(workdir / "events"))
        # This makes TensorBoard drop later steps that an earlier process wrote.
        self._write(step=first_step + 1, session_log={"status": "START"})

    def add(self, row: Row) -> None:
        """Write a record of metrics to the TensorBoard file, and flush it."""
        values = [{"tag": name, "simple_value": row[name]} for name in row.keys() - {"step"}]
        self._write(step=row["step"], summary={"value": values})
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()

    def _write(self, **fields: object) -> None:
        """Write one TensorBoard event with the current time."""
        event = event_pb2.Event(**fields)  # pyrefly: ignore  # generated code without types
        event.wall_time = time.time()
        self._writer.write_event(event)


class Log:
    """Shows progress, and writes each row of metrics at once. Without a `workdir` it only collects the rows.

    Training resumes after `first_step`, and the progress bar starts at `progress` of `num_steps`. With `rewinds`, the
    stored rows up to step `last_row` are loaded into `rows`, and later ones are deleted from the file. Otherwise the
    file keeps all its rows, and `rows` holds only the new ones. A log that `is_copy` of the first host's shows
    nothing, and no run fails for its lost rows.
    """

    def __init__(
        self,
        workdir: pathlib.Path | None,
        *,
        num_steps: int,
        first_step: int = 0,
        progress: int = 0,
        last_row: int = 0,
        rewinds: bool = True,
        wandb: Wandb | None = None,
        history: Row | None = None,
        has_peers: bool = True,
        is_copy: bool = False,
        labels: Labels = LABELS,
    ):
        self.rows: list[Row] = []
        self._workdir = workdir
        self._wandb = wandb
        self._unwritten = ""
        self._has_peers = has_peers
        self._is_copy = is_copy
        self._labels = labels
        self._status: Row = {"began": time.time(), "start": first_step, "step": first_step, "num_steps": num_steps}
        self.set_history(history)
        if workdir is not None:
            try:
                if rewinds:
                    self.rows = read_rows(workdir, last_row)
                    rewrite(workdir / METRICS, "".join(json.dumps(row) + "\n" for row in self.rows))
                # Write the status last, so that a reader who sees it finds no rows of abandoned steps.
                rewrite(workdir / STATUS, json.dumps(self._status))
                self._events = Events(workdir, last_row)
            except OSError as error:
                raise Unwritten(f"`workdir` must have room for metrics, got {workdir}: {error.strerror}.") from None
        self._progress = Progress(progress, num_steps, shown=workdir is not None and not is_copy)

    def tick(self, steps: int = 1, read_current: Callable[[], Row] = dict) -> None:
        """Advance the progress bar by a number of steps. Whenever it is shown, it gets the current metrics."""
        self._progress.tick(steps, lambda: _format_bar_metrics(read_current(), self._labels.counts))

    def set_history(self, history: Row | None) -> None:
        """Set the history of evaluations and warnings that the next record writes to status.json."""
        self._status["history"] = history

    def write(self, row: Row) -> None:
        """Log a record of metrics to the terminal, TensorBoard, Weights & Biases and metrics.jsonl."""
        self.rows.append(row)
        if self._workdir is None:
            return
        self._progress.show(_format_bar_metrics(row, self._labels.counts))
        if "eval/mean/loss" in row and not self._is_copy:
            self._progress.write(_format_evaluation(row, self._has_peers, self._labels.worker))
        numbers = {
            self._labels.tags.get(name, name): value for name, value in row.items() if isinstance(value, int | float)
        }
        # Write to TensorBoard first, so that a crash leaves no row in metrics.jsonl that TensorBoard lacks.
        with warn_on_write_error(EVENTS):
            self._events.add(numbers)
        if self._wandb is not None:
            self._wandb.add(numbers)
        self._unwritten += json.dumps(row) + "\n"
        with warn_on_write_error(METRICS):
            self.write_pending()  # if the disk is full, the next row or checkpoint tries again
        self._status["step"] = row["step"]
        with warn_on_write_error(STATUS):
            rewrite(self._workdir / STATUS, json.dumps(self._status))

    def write_pending(self) -> None:
        """Append the records that are not yet in metrics.jsonl. Raises `OSError`, as on a full disk."""
        if self._workdir is not None and self._unwritten:
            append(self._workdir / METRICS, self._unwritten)
            self._unwritten = ""

    def end(self) -> None:
        """Write any remaining records of metrics at the end of the run. Raises `Unwritten`."""
        try:
            self.write_pending()
        except OSError as error:
            lost = self._unwritten.count("\n")
            if not self._is_copy:
                raise Unwritten(f"the last {lost} rows of {METRICS} could not be written: {error.strerror}.") from None

    def close(self) -> None:
        self._progress.close()
        if self._workdir is None:
            return
        if self._wandb is not None:
            self._wandb.close()
        with warn_on_write_error(EVENTS):
            self._events.close()


def _format_bar_metrics(row: Row, counts: Sequence[str] = ()) -> dict[str, str]:
    """Format the metrics that are shown next to the progress bar."""
    shown = {name: f"{row[f'train/{name}']:.3f}" for name in ("loss", "accuracy") if f"train/{name}" in row}
    if "tokens_per_second" in row:
        shown["tokens/s"] = f"{row['tokens_per_second']:.0f}"
    elif "examples_per_second" in row:
        shown["examples/s"] = f"{row['examples_per_second']:.0f}"
    if "consensus_distance_estimate" in row:
        shown["distance"] = f"{row['consensus_distance_estimate']:.3g}"
    return shown | {name: str(row[name]) for name in counts if name in row}


def _format_evaluation(row: Row, has_peers: bool, worker: str | None = None) -> str:
    """Format an evaluation as one line for the terminal."""
    parts = [f"epoch {row['epoch']:5.2f}", f"step {row['step']:6d}", f"loss {row['train/loss']:.3f}"]
    if "bits_per_byte" in row:
        parts.append(f"bits per byte {row['bits_per_byte']:.3f}")
    name = headline(row)
    if "bits_per_byte" not in row and name != "loss":
        parts.append(f"held-out loss {row['eval/mean/loss']:.4f}")
    label = "held-out loss" if name == "loss" else name
    if worker is not None:
        parts.append(f"{label} of {worker} {row[f'eval/mean/{name}']:.4f}")
    elif not has_peers:
        parts.append(f"{label} {row[f'eval/mean/{name}']:.4f}")
    else:
        parts.append(f"{label}: averaged model {row[f'eval/mean/{name}']:.4f}")
        if f"eval/workers/{name}" in row:
            mean, low, high = (row[f"eval/workers/{name}{end}"] for end in ("", "_min", "_max"))
            about = "about " if SAMPLE_SIZE in row else ""
            parts.append(f"workers {about}{mean:.4f} [{low:.4f}, {high:.4f}]")
        parts.append(f"consensus distance {row['consensus_distance']:.3f}")
    return "  ".join(parts)


def eval_metric_names(row: Row) -> list[str]:
    """List the names of the held-out metrics in a logged record, with the loss last.

    >>> eval_metric_names({"step": 1, "eval/mean/loss": 2.0, "eval/mean/recall": 0.5})
    ['recall', 'loss']
    """
    names = [key.removeprefix("eval/mean/") for key in row if key.startswith("eval/mean/")]
    return sorted(names, key=lambda name: name == "loss")


def headline(row: Row) -> str:
    """Return the name of an evaluation's main metric: "accuracy" if it has one, else "loss"."""
    return "accuracy" if "eval/mean/accuracy" in row else "loss"


def format_worker_range(row: Row, name: str) -> str:
    """Format the mean and range of a metric over the workers' own models."""
    mean, low, high = (row[f"eval/workers/{name}{end}"] for end in ("", "_min", "_max"))
    source = f", estimated from {row[SAMPLE_SIZE]} examples" if SAMPLE_SIZE in row else ""
    return f"{mean:.4f}, from {low:.4f} to {high:.4f}{source}"


def table(rows: dict[str, str]) -> str:
    """Format two aligned columns.

    >>> print(table({"workers": "8", "accuracy": "0.91"}))
    workers   8
    accuracy  0.91
    """
    rows = {one_line(name): value for name, value in rows.items()}
    width = max(map(len, rows))
    return "\n".join(f"{name:<{width}}  {value}" for name, value in rows.items())
