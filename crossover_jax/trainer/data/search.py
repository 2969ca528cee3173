"""Finds the folder and the held-out split of a data set that TFDS has prepared, or says how to prepare it."""

import difflib
import json
import os
import re

from etils import epy

from crossover_jax.trainer.configs.keys import DatasetKeys
from crossover_jax.trainer.data.datasets import DATASETS
from crossover_jax.trainer.files.paths import run_path
from crossover_jax.trainer.quoting import for_shell

with epy.lazy_imports():  # TFDS is slow to import
    from crossover_jax.trainer.data import builders

EVAL_SPLITS = ("validation", "valid", "val", "dev", "test")  # in order of preference
# Not `tfds build`, which also needs Apache Beam and mlcroissant.
ADVICE = """\
TFDS needs TensorFlow to prepare a data set, so give it an environment of its own:
  python3 -m venv tfds-env
  tfds-env/bin/pip install tensorflow tensorflow-datasets importlib_resources pillow scipy
  tfds-env/bin/python -c {program}"""


def find_data_dir(name: str, default: str) -> str:
    """Return TFDS' own data directory if it has the data set and `default` does not; otherwise `default`."""
    tfds_dir = os.path.expanduser(os.environ.get("TFDS_DATA_DIR") or "~/tensorflow_datasets")
    is_elsewhere = _has_folder(name, tfds_dir) and not builders.open_builder(name, default)
    return tfds_dir if is_elsewhere and builders.open_builder(name, tfds_dir) else default


def find_eval_split(keys: DatasetKeys) -> str:
    """Return the `eval_split` of `config.dataset`, or another held-out split if the data set lacks that one."""
    if keys.name in DATASETS:
        return "validation" if (keys.name, keys.eval_split) == ("imagenet2012", "test") else keys.eval_split
    builder = builders.open_builder(keys.name, keys.data_dir) if _has_folder(keys.name, keys.data_dir) else None
    if builder is None or keys.eval_split.partition("[")[0] in builder.info.splits:
        return keys.eval_split
    held_out = set(builder.info.splits) - set(re.findall(r"\w+", keys.train_split))
    return next((split for split in EVAL_SPLITS if split in held_out), keys.eval_split)


def require_known(name: str, data_dir: str) -> None:
    """Raise `ValueError` unless the data set is built in or has a folder in `data_dir`."""
    if name not in DATASETS and not _has_folder(name, data_dir):
        guess = "".join(f" Or did you mean {near!r}?" for near in difflib.get_close_matches(name, DATASETS, n=1))
        is_misspelt = re.sub(r"[-_ ]", "", name.lower()) in (known.replace("_", "") for known in DATASETS)
        advice = "" if is_misspelt else f"\n{explain_preparation(name, data_dir)}"
        raise ValueError(
            f"`--dataset` must be one of {', '.join(DATASETS)}, or a data set that TFDS has prepared in {data_dir}, "
            f"got {name!r}: prepare it, set --data_dir, or name your own files with --data.{guess}{advice}"
        )


def explain_preparation(name: str, data_dir: str) -> str:
    """Return the shell commands with which TFDS prepares a data set."""
    arguments = f'{json.dumps(name)}, data_dir={json.dumps(data_dir, ensure_ascii=False)}, file_format="array_record"'
    program = f"import tensorflow_datasets as tfds; tfds.builder({arguments}).download_and_prepare()"
    return ADVICE.format(program=for_shell(program))


def _has_folder(name: str, data_dir: str) -> bool:
    return (run_path("data_dir", data_dir) / name.partition(":")[0]).exists()
