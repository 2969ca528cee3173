"""Declares the config keys of a user's files, of the Hub and of LoRA.

Every config has these keys, so the core's `keys.py` reads this file by itself, after its own checks and conditions.
"""

from collections.abc import Mapping
from functools import partial

from crossover_jax.trainer.configs.declaration import Key, Reader, one_of
from crossover_jax.trainer.configs.keys import COUNT, OWN_DATA, RECIPES, SCALE
from crossover_jax.trainer.configs.section import Section, key, list_keys

_strict = partial(Reader, is_strict=True)
_open = partial(key, is_open=True)
_of_site = partial(key, on_resume="free", scope="site")

TFDS = _strict(
    "a data set of TFDS that is not built in", "dataset.name", lambda name: name not in (*RECIPES, "text", "files")
)
COLUMNS = _strict(
    "a run with --data, or on a data set that is not built in,",
    "dataset.name",
    lambda name: name not in (*RECIPES, "text"),
)
LORA = _strict("a run with --lora", "lora.rank", lambda rank: rank is not None)
IMAGES = Reader("a run on images", "has_text", lambda has_text: not has_text)
LANGUAGE_MODEL = Reader("a language model on --data", "has_language_model")
HUB_MODEL = Reader("a model of the Hub", "has_hub_model")
HUB_DATA = Reader("a data set of the Hub", "dataset.data_dir", lambda path: str(path).startswith("hf://"))
ADAPTER = Reader("a run whose --model is an adapter", "has_adapter")


class RecipeKeys(Section):
    recipe: str | None = _open(
        None,
        "the built-in data set whose augmentation and normalization to use; None: the preset's",
        one_of(*RECIPES),
        (TFDS,),
    )


class TableKeys(Section):
    columns: str | None = _of_site(None, "the roles of columns in --data; None: by their names", read_by=(COLUMNS,))
    encoding: str | None = _of_site(
        None, "of text files in --data, such as cp1252; None: detected", read_by=(OWN_DATA,)
    )


class DataKeys(Section):
    classes: str | None = key(
        None, "in order: cat,dog or a JSON list; None: those of the data", read_by=(OWN_DATA, IMAGES)
    )
    pixel_range: str | None = key(
        None, "BLACK,WHITE of images with over 8 bits; None: fitted", read_by=(OWN_DATA, IMAGES)
    )
    revision: str | None = _of_site(
        None,
        "commit of a data set of the Hub; None: the newest, which is recorded",
        read_by=(HUB_DATA,),
        follows=("dataset.data_dir",),
        is_open=True,
    )
    date: str | None = _of_site(
        None,
        "that a chat template prints, as 2025-01-31; None: the run's first day",
        read_by=(LANGUAGE_MODEL,),
        follows=("dataset.name",),
        is_open=True,
    )


class HubModelKeys(Section):
    revision: str | None = _open(
        None,
        "commit of a model of the Hub; None: the newest, which is recorded",
        read_by=(HUB_MODEL,),
        follows=("model.name",),
    )
    base: str | None = key(
        None, "of an adapter in --model; None: the one that it names", read_by=(ADAPTER,), scope="site"
    )
    base_revision: str | None = _open(
        None, "the commit of that base", read_by=(ADAPTER,), follows=("model.name", "model.base")
    )


class LoraKeys(Section):
    rank: int | None = key(None, "--lora; None: all weights are trained", COUNT, (OWN_DATA,), scope="terms")
    alpha: float | None = key(None, "adapters are scaled by alpha / rank; None: twice the rank", SCALE, (LORA,))
    targets: str = key("all-linear", "or names with commas, such as q_proj,v_proj", read_by=(LORA,))
    check_end_of_turn: bool = _open(
        True,
        "if the base has never learned its end-of-turn token, end turns with a stop token that it has",
        read_by=(LORA._replace(is_strict=False),),
    )


# By the core's key before which they stand in the reference.
BEFORE = {
    "dataset.data_dir": (RecipeKeys, "dataset."),
    "dataset.accept": (TableKeys, "dataset."),
    "dataset.partition": (DataKeys, "dataset."),
    "model.options": (HubModelKeys, "model."),
    "master_weights": (LoraKeys, "lora."),
}


def extend(keys: Mapping[str, Key]) -> dict[str, Key]:
    """Return the given keys, with those of this file among them."""
    extended = {}
    for name, declared in keys.items():
        if name in BEFORE:
            extended |= {own.name: own for own in list_keys(*BEFORE[name])}
        extended[name] = declared
    return extended
