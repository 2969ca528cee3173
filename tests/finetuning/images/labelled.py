"""Made-up data sets whose images show their class by their colour, so that any layout can be checked."""

import io
import json
import zlib

import numpy as np
import pyarrow
import pyarrow.parquet

from crossover_jax.finetuning.data import images
from crossover_jax.trainer.models.preprocessing import Preprocessing
from tests.trainer.photos import COLOURS, photo

SMALL = Preprocessing(height=8, width=8, shorter_side=8)
PETS = list(enumerate(["cat", "dog"] * 4))
DECLARED = ["dog", "eel", "cat"]


def png(seed, name):
    photo(zlib.crc32(str(seed).encode()), 12, 10, COLOURS[name]).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def write(folder, files):
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def pictures(pattern, pets=PETS):
    """Make PNG files by path, where a path is `pattern` with an image's number `n` and class `c`."""
    return {pattern.format(n=n, c=c): png((pattern, n), c) for n, c in pets}


def lines(header, pattern, pets=PETS):
    """Format a file of labels: the header, and `pattern` for each image."""
    return header + "".join(pattern.format(n=n, c=c, cat=int(c == "cat"), dog=int(c == "dog")) + "\n" for n, c in pets)


def pack_images(seed, pets=PETS, *, is_arrow=False, **columns):
    """Encode images and labels as `datasets` stores an `Image` and a `ClassLabel`."""
    cells = {
        "image": [{"bytes": png((seed, n), c), "path": f"{n}.png"} for n, c in pets],
        "label": [DECLARED.index(c) for _, c in pets],
    }
    features = {"image": {"_type": "Image"}, "label": {"names": DECLARED, "_type": "ClassLabel"}}
    table = pyarrow.table(cells | columns, metadata={"huggingface": json.dumps({"info": {"features": features}})})
    if not is_arrow:
        return parquet(table)
    with pyarrow.ipc.new_stream(file := io.BytesIO(), table.schema) as writer:
        writer.write_table(table, max_chunksize=3)
    return file.getvalue()


def parquet(columns):
    pyarrow.parquet.write_table(pyarrow.table(columns), file := io.BytesIO(), row_group_size=3)
    return file.getvalue()


def check_labels_and_count(data, eval_data=None, **options):
    """Load a data set, assert that each label matches its image's colour, and return the sizes of both splits."""
    loaded = images.load(data, eval_data, held_out=0.25, **options)
    for examples in (loaded.train, loaded.evaluation):
        batch = images.Images(examples, loaded.classes, SMALL).read(np.arange(len(examples)), None)
        shown = [list(COLOURS)[channel] for channel in np.mean(batch["image"], (1, 2)).argmax(-1)]
        assert [loaded.classes[label] for label in batch["label"]] == shown
    return len(loaded.train), len(loaded.evaluation)
