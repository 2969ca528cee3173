"""The single examples of a grain pipeline. grain exports no classes of transformations, so they are known by name."""

from collections.abc import Iterator
from typing import Any

import grain
import jax
import numpy as np

from crossover_jax.trainer.data.containers import is_instance
from crossover_jax.trainer.data.examples import Examples, Preprocess

Pipeline = grain.MapDataset | grain.IterDataset
BATCHES = ("BatchMapDataset", "BatchIterDataset")
FILTERS = ("FilterMapDataset", "FlatMapMapDataset")  # they give None where there is no example
ENDLESS = 2**44  # `repeat()` has the length `sys.maxsize`, which batching and slicing divide


class Epochs(Examples):
    """A finite pipeline. Place `epoch * len + i` is its example i with that epoch's random maps, as after `repeat`."""

    def __init__(self, pipeline: grain.MapDataset, name: str, preprocess: Preprocess | None):
        super().__init__(pipeline.repeat(), name, preprocess)
        self._length = len(pipeline)

    def __len__(self) -> int:
        return self._length


def is_endless(source: Any) -> bool:
    return isinstance(source, grain.MapDataset) and len(source) >= ENDLESS


def is_batched(pipeline: Pipeline) -> bool:
    return _last_stage(pipeline, BATCHES) is not None


def has_random_access(pipeline: Pipeline) -> bool:
    """Whether each index gives one example."""
    return isinstance(pipeline, grain.MapDataset) and _last_stage(pipeline, BATCHES + FILTERS) is None


def without_loading(pipeline: Any) -> Pipeline:
    """The pipeline without the last stages that only stack and prefetch. The trainer does both itself."""
    while is_instance(pipeline, "grain", "PrefetchIterDataset", "ThreadPrefetchIterDataset") or _only_stacks(pipeline):
        (pipeline,) = pipeline.parents
    return pipeline


def examples_of(pipeline: Any, epoch: int) -> Iterator[Any]:
    """One pass, with batches taken apart."""
    batch_stage = _last_stage(pipeline, BATCHES)
    if batch_stage is not None and not _leading_sizes(_first(pipeline)) <= _leading_sizes(_first(batch_stage)):
        raise ValueError(
            "the arrays of a batched grain pipeline must keep the batch as their first axis, got the shapes "
            f"{jax.tree.map(np.shape, _first(pipeline))}: leave out `batch`, since the trainer makes the batches."
        )
    if isinstance(pipeline, grain.MapDataset):
        indices = range(epoch * len(pipeline), (epoch + 1) * len(pipeline))
        pipeline = (element for element in map(pipeline.__getitem__, indices) if element is not None)
    for element in pipeline:
        yield from [element] if batch_stage is None else _unbatched(element)


def _last_stage(pipeline: Any, class_names: tuple[str, ...]) -> Any:
    if is_instance(pipeline, "grain", *class_names):
        return pipeline
    stages = (_last_stage(parent, class_names) for parent in getattr(pipeline, "parents", ()))
    return next((stage for stage in stages if stage is not None), None)


def _only_stacks(pipeline: Any) -> bool:
    """A `batch_fn` of the user's may also pad or convert."""
    if not is_instance(pipeline, "grain", *BATCHES):
        return False
    batch_fn = getattr(pipeline, "_batch_fn", None)  # without it, the pipeline is read as a stream
    return getattr(batch_fn, "__name__", "").endswith("make_batch") and batch_fn.__module__.startswith("grain.")


def _first(pipeline: Pipeline) -> Any:
    return next(iter(pipeline), ())


def _leading_sizes(batch: Any) -> set[tuple[int, ...]]:
    return {np.shape(leaf)[:1] for leaf in jax.tree.leaves(batch)}


def _unbatched(batch: Any) -> Iterator[Any]:
    columns, treedef = jax.tree.flatten(batch)  # grain stacks inside of lists too
    return map(treedef.unflatten, zip(*columns, strict=True))
