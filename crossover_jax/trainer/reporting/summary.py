"""Writes the parts of a model card that all tasks share: how the model was trained, and its metrics."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crossover_jax.trainer import tasks
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.quoting import for_markdown, one_line
from crossover_jax.trainer.reporting import card, report

SUMMARY = """\
{what} after step {step} ({examples} examples), trained {how}with crossover_jax.

{table}

{workers}{statistics}

<details><summary>Config and versions</summary>

```json
{settings}```

The data were {data}.

| version of | trained with | exported with |
|---|---|---|
{versions}

</details>
"""
OF_WORKERS = """\
The workers' metrics are {source}. Their consensus distance, the root mean square of their distances to their average,
is {distance:.4g}. """
TASK_CARD = """\
# {subject}

{summary}
## Load

With orbax alone, in this folder. `saved["params"]` and `saved["model_state"]` are nested dicts of numpy arrays.{frozen}

```python
import os
import orbax.checkpoint as ocp

saved = ocp.StandardCheckpointer().restore(os.path.abspath("model"))
```

A linen module takes them as `params` and `batch_stats`. For a module of flax.nnx,
`nnx.update(model, nnx.restore_int_paths(saved["params"]))`, and the same for its state.

```
{leaves}
```
"""


class Figures(NamedTuple):
    """The held-out metrics of an exported model and of its workers."""

    step: int
    accuracy: float | None  # None for a task without this metric
    loss: float  # NaN if the model was not evaluated
    workers: Row  # with the keys of metrics.jsonl
    source: str  # where the workers' metrics come from
    metrics: Row  # the loss and all metrics, by name


def format_summary(record: Record, what: str, figures: Figures, statistics: str) -> str:
    """Write the Markdown section of a model card about the training and the metrics.

    `record` is the checkpoint's metadata. `what` begins the first sentence, as in "The model of one worker".
    `statistics` is the text after the table, such as where the BatchNorm statistics come from.
    """
    config = record.run_config
    has_peers = record.num_workers > 1
    cells = [["on held-out data", "this model", "its workers"], ["---"] * 3]
    for name, value in figures.metrics.items():
        workers = report.format_worker_range(figures.workers, name) if f"eval/workers/{name}" in figures.workers else ""
        cells.append([for_markdown(name), f"{value:.4f}", workers])
    if not figures.metrics:
        cells.append(["loss", "not evaluated", ""])
    of_workers = OF_WORKERS.format(source=figures.source, distance=figures.workers["consensus_distance"])
    return SUMMARY.format(
        what=what,
        step=record.step,
        examples=record.examples,
        how=f"by {for_markdown(config['algorithm'])} " if config["num_workers"] > 1 else "",
        table="\n".join(f"| {' | '.join(line if has_peers else line[:2])} |" for line in cells),
        workers=of_workers if has_peers else "",
        statistics=statistics,
        settings=card.config_text(record),
        data=record.data,
        versions=card.versions_table(record.provenance),
    )


def verdict_text(before: Mapping[str, float] | None, metrics: Row, warnings: Sequence[str]) -> str:
    """Write the paragraphs of a model card that compare metrics before and after training, and give warnings."""
    changes = [
        f"{for_markdown(name)} from {before[name]:.4f} to {x:.4f}"
        for name, x in metrics.items()
        if before and name in before
    ]
    paragraphs = [f"From before training to this model: held-out {', '.join(changes)}."] if changes else []
    paragraphs += [f"**Warning:** {one_line(warning)}" for warning in warnings]
    return "".join(f"\n\n{paragraph}" for paragraph in paragraphs)


def task_card(record: Record, summary: str, leaves: str, *, is_partial: bool) -> str:
    """Write the model card for a task without its own `export`. `is_partial`: it has frozen variables."""
    return TASK_CARD.format(
        subject=for_markdown(tasks.subject(record.run_config)),
        summary=summary,
        frozen=" The task's frozen variables are not among them." if is_partial else "",
        leaves=leaves,
    )
