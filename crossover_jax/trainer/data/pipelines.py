"""Converts a task's `train_data` and `eval_data` to `Split`s with the examples that their own library would give.

Data loaders and batched pipelines are first unwrapped to single examples. The trainer shuffles finite sources with
random access. It reads endless pipelines (`Ordered`) and sources that can only be iterated (`Stream`) in their own
order.
"""

import copy
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import grain
import jax

from crossover_jax.trainer import processes
from crossover_jax.trainer.data import grain_pipelines
from crossover_jax.trainer.data.containers import as_columns, is_instance, is_record
from crossover_jax.trainer.data.examples import Examples, Preprocess, as_split
from crossover_jax.trainer.data.grain_pipelines import Epochs, Pipeline, is_endless
from crossover_jax.trainer.data.split import Split
from crossover_jax.trainer.data.streams import Ordered, Passes, Stream
from crossover_jax.trainer.user_code import locate_errors

STEPS_PER_EPOCH = 1000  # the nominal epoch of data without a length, needed because `config.eval_every` counts epochs
MAX_HELD_OUT = 2**18  # the most examples in an evaluation stream, which is kept in memory
MAX_HELD_OUT_BYTES = 2**31


def training_split(source: Any, preprocess: Preprocess | None, *, batch_size: int, has_steps: bool) -> Split:
    """Wrap a task's `train_data` as a `Split`. `has_steps`: the run's length is given. Raises `ValueError`."""
    name = "train_data"
    if isinstance(source, Split):
        return source
    source = _unwrap(source, name)
    openers = _make_stream_openers(source, name)
    # The usual case is a finite source with random access. The rest of this function handles streams.
    if openers is None and not is_endless(source):
        make_split = Epochs if isinstance(source, grain.MapDataset) and len(source) else as_split
        return _with_randomness_check(make_split(source, name, preprocess), name)
    if has_steps:
        epoch_size = STEPS_PER_EPOCH * batch_size
        processes.say(f"note: `{name}` is read in its own order, and {STEPS_PER_EPOCH:,} steps count as an epoch")
    elif openers is not None and isinstance(source, grain.MapDataset) and not is_endless(source):
        processes.say(f"note: `{name}` is read in its own order, and first counted; --steps saves that pass")
        epoch_size = sum(1 for _ in openers.open(0))
    else:
        raise ValueError(
            f"`--steps` must be given where `{name}` is endless or of unknown length, got None: pass --steps=N."
        )
    split = Ordered(source, preprocess, epoch_size) if openers is None else Stream(openers, preprocess, epoch_size)
    return _with_randomness_check(split, name)


def evaluation_split(source: Any, preprocess: Preprocess | None) -> Split:
    """Wrap a task's `eval_data` as a `Split`, reading a stream into memory. Raises `ValueError`."""
    name = "eval_data"
    if isinstance(source, Split):
        return source
    source = _unwrap(source, name)
    if is_endless(source):
        raise ValueError(f"`{name}` must end, got an endless pipeline: leave out `repeat()`, or take a slice of it.")
    if (openers := _make_stream_openers(source, name)) is not None:
        source = _HeldOut(openers.open(0))
    return _with_randomness_check(as_split(source, name, preprocess), name)


def _unwrap(source: Any, name: str) -> Any:
    """Extract the data set from a data loader or batched pipeline, or the columns from a table."""
    note = f"note: the examples of `{name}` are batched anew, by the config's batch size"
    if isinstance(source, Pipeline):
        if grain_pipelines.is_batched(source):
            processes.say(note)
        return grain_pipelines.strip_batch_and_prefetch(source)
    if is_instance(source, "torch", "DataLoader") and _is_plain_loader(source):
        processes.say(note)
        return source.dataset
    if is_instance(source, "torch", "DataLoader") or isinstance(source, grain.DataLoader):
        raise ValueError(
            f"`{name}` must not be a DataLoader with its own sampling or collation, got one: pass its data set and "
            "convert examples in `preprocess`, or pass a function that yields single examples."
        )
    return as_columns(source)


def _is_plain_loader(loader: Any) -> bool:
    """Return whether a torch DataLoader uses the default collation and yields each example exactly once."""
    if getattr(loader.collate_fn, "__name__", "") != "default_collate" or loader.batch_size is None:
        return False
    if is_instance(loader.dataset, "torch", "IterableDataset"):
        return True
    sampler = loader.sampler
    is_uniform = type(sampler).__name__ in ("SequentialSampler", "RandomSampler")
    return is_uniform and len(sampler) == len(loader.dataset) and not getattr(sampler, "replacement", False)


def _make_stream_openers(source: Any, name: str) -> Passes | None:
    """Return the functions that open a streaming source, or None if the source is no stream."""

    def with_error_location(open_stream: Callable[[int], Iterable]) -> Callable[[int], Iterable]:
        def examples(number: int) -> Iterator[Any]:
            with locate_errors(f"`{name}`"):
                yield from open_stream(number)

        return examples

    if isinstance(source, Pipeline):
        is_indexed = grain_pipelines.has_random_access(source)
        return None if is_indexed else Passes(with_error_location(partial(grain_pipelines.iterate_examples, source)))
    if _is_indexed(source):
        return None
    if isinstance(source, Iterator):
        raise ValueError(
            f"`{name}` must be readable more than once, so that a run can resume, got a {type(source).__name__}: pass "
            "the function that makes it."
        )
    if isinstance(source, Iterable):
        return Passes(with_error_location(partial(_set_stream_epoch, source)))
    if not callable(source):
        return None
    if "start" in inspect.signature(source).parameters:
        return Passes(
            with_error_location(lambda _: source(start=0)), seek=with_error_location(lambda start: source(start=start))
        )
    return Passes(with_error_location(lambda _: source()))


def _is_indexed(source: Any) -> bool:
    """Return whether a source gives random access to its examples."""
    if is_instance(source, "torch", "IterableDataset") or is_instance(source, "datasets", "IterableDataset"):
        return False  # their `__getitem__` gives no example
    return (is_record(source) and not callable(source)) or (
        hasattr(source, "__len__") and hasattr(source, "__getitem__")
    )


def _set_stream_epoch(source: Any, epoch: int) -> Iterable:
    if hasattr(source, "set_epoch"):  # Hugging Face's streams reshuffle when the epoch changes
        source.set_epoch(epoch)
    return source


class _HeldOut:
    """A finite stream in memory. Examples are copied, because the stream or `preprocess` may change them in place."""

    def __init__(self, examples: Iterable):
        self._examples = []
        num_bytes = 0
        for example in examples:
            self._examples.append(copy.deepcopy(example))
            num_bytes += sum(map(_num_bytes, jax.tree.leaves(example)))
            if len(self) > MAX_HELD_OUT or num_bytes > MAX_HELD_OUT_BYTES:
                raise ValueError(
                    f"a stream as `eval_data` must end within {MAX_HELD_OUT:,} examples and "
                    f"{MAX_HELD_OUT_BYTES // 2**30} GiB, got more: take its first examples, or pass data with indexing."
                )

    def __len__(self) -> int:
        return len(self._examples)

    def __getitem__(self, place: int) -> Any:
        return copy.deepcopy(self._examples[place])


def _num_bytes(leaf: Any) -> int:
    if is_instance(leaf, "PIL", "Image"):
        return leaf.width * leaf.height * len(leaf.getbands())
    return getattr(leaf, "nbytes", sys.getsizeof(leaf))


def _with_randomness_check(split: Split, name: str) -> Split:
    """Warn if an example differs between two reads, and return the split."""
    if isinstance(split, Examples) and split.is_encoded and split.detect_randomness():
        processes.say(
            f"WARNING: an example of `{name}` differs each time it is read. A resumed run will draw other values, and "
            "cannot notice a change of these arrays. To repeat a run exactly, augment with the `rng` of `preprocess`."
        )
    return split
