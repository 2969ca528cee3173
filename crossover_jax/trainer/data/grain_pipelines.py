"""Reads single examples from a grain pipeline, undoing its batching and prefetching.

grain does not export the classes of its stages, so they are recognized by their names.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import grain
import jax
import numpy as np
from absl import flags

from crossover_jax.trainer.data.containers import is_instance
from crossover_jax.trainer.data.examples import Examples, Preprocess

Pipeline = grain.MapDataset | grain.IterDataset
BATCHES = ("BatchMapDataset", "BatchIterDataset", "RebatchIterDataset")
PREFETCHES = ("PrefetchIterDataset", "ThreadPrefetchIterDataset")
FILTERS = ("FilterMapDataset", "FlatMapMapDataset")  # they give None where there is no example
# A pipeline of this length is endless: `repeat()` reports `sys.maxsize`, which batching and slicing reduce.
ENDLESS_LENGTH = 2**44


class Epochs(Examples):
    """A finite pipeline as a `Split`. Index `epoch * len + i` is example i with that epoch's random transforms."""

    def __init__(self, pipeline: grain.MapDataset, name: str, preprocess: Preprocess | None):
        super().__init__(pipeline.repeat(), name, preprocess)
        self._length = len(pipeline)

    def __len__(self) -> int:
        return self._length


def is_endless(source: Any) -> bool:
    return isinstance(source, grain.MapDataset) and len(source) >= ENDLESS_LENGTH


def is_batched(pipeline: Pipeline) -> bool:
    return _last_stage(pipeline, BATCHES) is not None


def has_random_access(pipeline: Pipeline) -> bool:
    """Whether each index gives one example."""
    return isinstance(pipeline, grain.MapDataset) and _last_stage(pipeline, BATCHES + FILTERS) is None


def strip_batch_and_prefetch(pipeline: Any) -> Pipeline:
    """Remove a pipeline's last stages that only batch and prefetch. The trainer does both itself.

    Only the outermost batching is undone. An earlier batch stage builds one example, such as a window or a group of
    views.
    """
    while is_instance(pipeline, "grain", *PREFETCHES) or (
        _is_default_batch(pipeline) and not is_batched(*pipeline.parents)
    ):
        (pipeline,) = pipeline.parents
    return pipeline


def iterate_examples(pipeline: Any, epoch: int) -> Iterator[Any]:
    """Yield the single examples of one epoch of a pipeline, taking its batches apart."""
    batch_stage = _last_stage(pipeline, BATCHES)
    if _last_stage(pipeline, ("ProcessPrefetchIterDataset",)) is not None:
        flags.FLAGS.mark_as_parsed()  # with JAX installed, grain reads an absl flag, which fails outside of `app.run`
    if isinstance(pipeline, grain.MapDataset):
        indices = range(epoch * len(pipeline), (epoch + 1) * len(pipeline))
        pipeline = (element for element in map(pipeline.__getitem__, indices) if element is not None)
    for number, element in enumerate(pipeline):
        if batch_stage is not None and number == 0:
            _require_leading_batch(element, batch_stage)
        yield from [element] if batch_stage is None else _unbatch(element)


def _require_leading_batch(first_batch: Any, batch_stage: Any) -> None:
    """Raise `ValueError` unless the batch axis is still the first axis of the pipeline's output arrays."""
    sizes = _leading_sizes(first_batch)
    if sizes != {(getattr(batch_stage, "_batch_size", None),)} and not sizes <= _leading_sizes(
        _first_element(batch_stage)
    ):
        raise ValueError(
            "the arrays of a batched grain pipeline must keep the batch as their first axis, got the shapes "
            f"{jax.tree.map(np.shape, first_batch)}: leave out `batch`, since the trainer makes the batches."
        )


def _sources(stage: Any) -> Sequence[Any]:
    """Return a stage's input stages. An interleave stage has no `parents`, so its first data set is used."""
    if is_instance(stage, "grain", "InterleaveIterDataset"):
        return list(itertools.islice(stage._datasets, 1))
    return getattr(stage, "parents", ())


def _last_stage(pipeline: Any, class_names: tuple[str, ...]) -> Any:
    """Find the last stage of a pipeline that has one of these classes, or return None."""
    if is_instance(pipeline, "grain", *class_names):
        return pipeline
    stages = (_last_stage(source, class_names) for source in _sources(pipeline))
    return next((stage for stage in stages if stage is not None), None)


def _is_default_batch(pipeline: Any) -> bool:
    """Return whether a stage batches with grain's default function. A user's `batch_fn` may also pad or convert."""
    if not is_instance(pipeline, "grain", *BATCHES):
        return False
    batch_fn = getattr(pipeline, "_batch_fn", None)  # without it, the pipeline is read as a stream
    return getattr(batch_fn, "__name__", "").endswith("make_batch") and batch_fn.__module__.startswith("grain.")


def _first_element(pipeline: Pipeline) -> Any:
    return next(iter(pipeline), ())


def _leading_sizes(batch: Any) -> set[tuple[int, ...]]:
    return {np.shape(leaf)[:1] for leaf in jax.tree.leaves(batch)}


def _unbatch(batch: Any) -> Iterator[Any]:
    columns, treedef = jax.tree.flatten(batch)  # grain stacks inside of lists too
    return map(treedef.unflatten, zip(*columns, strict=True))
