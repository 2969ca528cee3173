"""Writes an export's model card and its training.json."""

import json
import pathlib
from collections.abc import Mapping
from typing import Any

from crossover_jax._base.leaves import flatten
from crossover_jax.migrations.records import migrate_record, read_card
from crossover_jax.trainer import data
from crossover_jax.trainer.files.model_files import read_json, write_json
from crossover_jax.trainer.files.record import Record, parse_record
from crossover_jax.trainer.quoting import for_markdown
from crossover_jax.trainer.reporting import report
from crossover_jax.trainer.settings.checks import versions

PyTree = Any
TRAINING = "training.json"  # in every export: the run's whole config, the digests of its data, and versions
MAIN_SETTINGS = ("algorithm", "num_workers", "batch_size", "optimizer", "schedule.learning_rate", "seed")
MAX_LEAVES = 20  # listed on a card
CARD = """\
# {config[model.name]} on {config[dataset.name]}, trained by {algorithm}

{summary}
## Use

{usage}

`crossover-jax eval FOLDER` scores it on the held-out data, `{config[dataset.eval_split]}`.

{with_orbax}
Call a module of your own with them as `{call}`.
{inputs}
"""
USAGE = """\
In this folder:

```python
import numpy as np
from crossover_jax import trainer

model = trainer.load_model(".")
{inputs} = np.zeros({shape}, np.uint8)  # replace with yours
predictions = model({inputs}).argmax(-1)
print(predictions)
```"""
WITH_ORBAX = """\
With orbax alone, `orbax.checkpoint.StandardCheckpointer().restore(os.path.abspath("model"))` reads the weights as
nested dicts of numpy arrays, `params` and `model_state`. config.json describes the model."""


def builtin_card(record: Record, dataset: data.Dataset, summary: str) -> str:
    """Return the README.md of a built-in model on a built-in data set."""
    call, inputs = how_to_call(dataset)
    return CARD.format(
        config=record.run_config,
        algorithm=for_markdown(record.run_config["algorithm"]),
        summary=summary,
        # Only image datasets have a `mean`.
        usage=USAGE.format(inputs="images" if dataset.mean else "tokens", shape=(1, *dataset.image_shape)),
        with_orbax=WITH_ORBAX,
        call=call,
        inputs=inputs,
    )


def write_training(folder: pathlib.Path, record: Record) -> None:
    """Store in an export how its model was trained, from which `eval` rebuilds the task."""
    if not (folder / TRAINING).exists():  # a user's task may have written a file of this name
        write_json(folder / TRAINING, record.for_export())


def read_training(folder: pathlib.Path) -> Record | None:
    """Read how an exported model was trained, or return None if the folder is no export."""
    if (folder / TRAINING).is_file():
        stored = read_json(folder / TRAINING)
    else:
        stored = read_card((folder / "README.md").read_text("utf-8") if (folder / "README.md").is_file() else "") or {}
    is_ours = isinstance(stored.get("config"), dict) and "data" in stored["config"]
    return parse_record(migrate_record(stored)) if is_ours else None


def how_to_call(dataset: data.Dataset) -> tuple[str, str]:
    """Return the line of code that normalizes the input and calls a model, and a description of that input.

    >>> how_to_call(data.describe("fashion_mnist"))[0]
    'logits = model((images / 255 - np.float32([0.286])) / np.float32([0.353]))'
    """
    shape = ", ".join(map(str, dataset.image_shape))
    if not dataset.mean:  # only image datasets have a mean for normalization
        return "logits = model(tokens)", f"`tokens` are bytes of text, `[batch, {shape}]`, as they are."
    mean, std = list(dataset.mean), list(dataset.std)
    return (
        f"logits = model((images / 255 - np.float32({mean})) / np.float32({std}))",
        f"`images` are uint8 `[batch, {shape}]`.",
    )


def leaf_table(tree: PyTree) -> str:
    """Format the name, dtype and shape of a tree's first arrays as a table.

    >>> import numpy as np
    >>> print(leaf_table({"params": {"fc": {"bias": np.zeros(10, np.float32)}}}))
    params/fc/bias  float32[10]
    """
    names, leaves, _ = flatten(tree)
    lines = {name: f"{x.dtype}{list(x.shape)}" for name, x in zip(names[:MAX_LEAVES], leaves, strict=False)}
    return report.table(lines) + (f"\nand {len(names) - MAX_LEAVES} more" if len(names) > MAX_LEAVES else "")


def config_text(record: Record) -> str:
    """Format the run's main settings as JSON, with the name of the file that has the others."""
    main = {key: value for key, value in record.run_config.items() if key in MAIN_SETTINGS}
    return json.dumps(main | {"all settings": TRAINING}, indent=2) + "\n"


def versions_table(provenance: Mapping[str, Any]) -> str:
    """Format Markdown rows that compare the run's package versions with those of this process."""
    here = versions()
    names = ("code", "jax", "flax", "orbax-checkpoint")
    return "\n".join(f"| {name} | {provenance.get(name, '')} | {here.get(name, '')} |" for name in names)
