"""The model card of an exported model: what it is, how good it is, and the lines that load it."""

import json
from typing import Any

from crossover_jax._base.leaves import flatten
from crossover_jax.trainer import data
from crossover_jax.trainer.quoting import for_markdown
from crossover_jax.trainer.reporting import report
from crossover_jax.trainer.settings.checks import versions

PyTree = Any
Record = dict[str, Any]
CARD = """\
# {config[model.name]} on {config[dataset.name]}, trained by {algorithm}

{what} after step {record[step]} ({record[examples]} examples, {epochs:.2f} epochs), taken from a run of
crossover_jax by `crossover-jax export`.

| on the {evaluated} examples of `{dataset.split}` | accuracy | loss |
|---|---|---|
| **this model** | {figures.accuracy:.4f} | {figures.loss:.4f} |
{of_workers}{statistics}

## Load

With flax and orbax alone. `model` is your `flax.nnx` module whose attributes have the names and shapes below; what it
starts from does not matter, and one that lacks an array or has others is refused. In this folder:

```python
import os
import numpy as np
import orbax.checkpoint as ocp
from flax import nnx

graphdef, params, statistics, rest = nnx.split(model, nnx.Param, nnx.BatchStat, ...)
like = {{"params": nnx.to_pure_dict(params), "model_state": nnx.to_pure_dict(statistics)}}
saved = ocp.StandardCheckpointer().restore(os.path.abspath("model"), like)
model = nnx.merge(graphdef, saved["params"], saved["model_state"], rest)
{call}
```

{inputs} Call the model as its class says, here for evaluation. Restored without `like`, `saved` is
nested dicts of numpy arrays for anything else: of a linen module with these names, `params` and `batch_stats`.

```
{leaves}
```

## Config

```json
{settings}```

The data were {record[config][data]}.

| version of | trained with | exported with |
|---|---|---|
{versions}
"""
OF_WORKERS = """\
| the workers, mean | {figures.workers[eval/workers/accuracy]:.4f} | |
| the workers, min | {figures.workers[eval/workers/accuracy_min]:.4f} | |
| the workers, max | {figures.workers[eval/workers/accuracy_max]:.4f} | |

The workers' accuracies are {figures.source}. Their consensus distance, the root mean square of their distances to
their average, is {figures.workers[consensus_distance]:.4g}. """


def fill(record: Record, dataset: data.Dataset, **fields: Any) -> str:
    """The text of OUT/README.md. `fields` are those of `CARD` that the record and the data set do not provide."""
    call, inputs = how_to_call(dataset)
    return CARD.format(
        record=record,
        config=given_config(record),
        algorithm=for_markdown(given_config(record)["algorithm"]),
        settings=config_text(record),
        dataset=dataset,
        evaluated=len(dataset),
        of_workers=OF_WORKERS.format(figures=fields["figures"]) if record["num_workers"] > 1 else "\n",
        call=call,
        inputs=inputs,
        versions=versions_table(record["provenance"]),
        **fields,
    )


def how_to_call(dataset: data.Dataset) -> tuple[str, str]:
    """The line that calls the model, and a description of its input.

    >>> how_to_call(data.describe("fashion_mnist"))[0]
    'logits = model((images / 255 - np.float32([0.286])) / np.float32([0.353]))'
    """
    shape = ", ".join(map(str, dataset.image_shape))
    if not dataset.mean:
        return "logits = model(tokens)", f"`tokens` are bytes of text, `[batch, {shape}]`, as they are."
    mean, std = list(dataset.mean), list(dataset.std)
    return (
        f"logits = model((images / 255 - np.float32({mean})) / np.float32({std}))",
        f"`images` are uint8 `[batch, {shape}]`; the model takes them in float32, normalised: divided by 255, minus "
        f"the mean {mean} and over the standard deviation {std} of each channel.",
    )


def leaf_table(tree: PyTree) -> str:
    """Every array by name.

    >>> import numpy as np
    >>> print(leaf_table({"params": {"fc": {"bias": np.zeros(10, np.float32)}}}))
    params/fc/bias  float32[10]
    """
    names, leaves, _ = flatten(tree)
    return report.table({name: f"{x.dtype}{list(x.shape)}" for name, x in zip(names, leaves, strict=True)})


def config_text(record: dict[str, Any]) -> str:
    """OUT/config.json."""
    return json.dumps(given_config(record), indent=2) + "\n"


def versions_table(provenance: dict[str, Any]) -> str:
    """Table rows with the versions that made the run and those of this process."""
    here = versions()
    names = [name for name in {**provenance, **here} if name != "data"]
    return "\n".join(f"| {name} | {provenance.get(name, '')} | {here.get(name, '')} |" for name in names)


def recorded_config(record: Record) -> dict[str, Any]:
    """The config of the program that wrote the checkpoint, by dotted names."""
    return {name: value for name, value in record["config"].items() if name not in ("data", "given")}


def given_config(record: Record) -> dict[str, Any]:
    """The config of the run, by dotted names. An island's program has another one, of a single worker."""
    return record["config"].get("given") or recorded_config(record)
