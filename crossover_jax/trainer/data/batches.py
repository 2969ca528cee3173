"""Batches for any number of workers and processes, from one stream of examples that they all share."""

import functools
from collections.abc import Iterator

import grain
import jax
import numpy as np
from jaxtyping import Int

from crossover_jax.trainer.data import augment as augmentation
from crossover_jax.trainer.data.datasets import Arrays, Dataset


def train_batches(
    dataset: Dataset,
    *,
    batch_size: int,
    num_workers: int,
    seed: int,
    part: tuple[slice, slice] | None = None,
    augment: bool = True,
    start_step: int = 0,
    num_threads: int = 1,
) -> grain.DatasetIterator:
    """Endless training batches of one process, from `start_step` on.

    Each is a dict of `image`, uint8 `[local workers, per worker, height, width, channels]`, and `label`, int32
    `[local workers, per worker]`. `batch_size` counts the examples of ALL workers. Epochs are permutations in one
    continuous stream. The batch of step t holds its examples `t * batch_size` to `(t + 1) * batch_size`, so it may
    straddle two epochs and nothing is dropped. Worker w gets the w-th part. A process reads `part` of
    `[workers, per worker]`, what its devices hold (`crossover_jax.local_part`; None: all). The global batch is
    therefore the same array, augmentation included, for any number of workers and processes. For text, `image` and
    `label` are `[local workers, per worker, sequence]`.

    The iterator is grain's. Its state is `{"next_index": step}`, and `set_state` resumes a run at any step, even with
    another number of workers. `num_threads` batches are read at once; more than one helps only for data sets on disk.
    Raises `ValueError` if the workers do not divide `batch_size`, and for `augment` with text.
    """
    if augment and dataset.in_memory and dataset.pad is None:
        raise ValueError(f"`augment` must be False for {dataset.name}, got {augment}.")
    _require_multiple("batch_size", batch_size, "num_workers", num_workers)
    if seed < 0:
        raise ValueError(f"`seed` must not be negative, got {seed}.")
    rows = np.arange(batch_size).reshape(num_workers, -1)[part or ...]
    shape, rows = rows.shape, rows.reshape(-1)

    def read(step: int) -> dict[str, np.ndarray]:  # a pure function of the step, so reading can start anywhere
        places = shuffled(int(step) * batch_size + rows, len(dataset), seed)
        if augment:
            image, label = _read_augmented(dataset, places, rows, batch_size, seed, int(step))
        else:
            image, label = _read(dataset, places)
        return {"image": image.reshape(*shape, *image.shape[1:]), "label": label.reshape(*shape, *label.shape[1:])}

    batches = grain.MapDataset.range(2**62).map(read)
    # One batch ahead per thread: waiting batches take memory, up to 77 MB for 512 images of ImageNet.
    iterator = iter(batches.to_iter_dataset(grain.ReadOptions(num_threads, prefetch_buffer_size=num_threads + 1)))
    iterator.set_state({"next_index": start_step})
    return iterator


def eval_batches(dataset: Dataset, *, batch_size: int, num_threads: int = 1) -> Iterator[dict[str, np.ndarray]]:
    """All examples of a split, each exactly once, in batches of equal size.

    Each is a dict of `image`, uint8 `[rows, height, width, channels]`, `label`, int32 `[rows]`, and `mask`, bool
    `[rows]`. `mask` is False for examples that fill up the last batch and have already been counted. Every process
    reads the whole split, because each of its workers is evaluated on all of it.
    """
    num_batches = -(-len(dataset) // batch_size)
    batches = grain.MapDataset.range(num_batches).map(functools.partial(_eval_batch, dataset, batch_size))
    return iter(batches.to_iter_dataset(grain.ReadOptions(num_threads, prefetch_buffer_size=num_threads + 1)))


def batch_shapes(dataset: Dataset, rows: int) -> dict[str, jax.ShapeDtypeStruct]:
    """Shapes and dtypes of `rows` examples, one worker's batch; `dataset` need not hold its examples."""
    return {
        "image": jax.ShapeDtypeStruct((rows, *dataset.image_shape), np.uint8),
        "label": jax.ShapeDtypeStruct((rows, *dataset.label_shape), np.int32),
    }


def eval_arrays(dataset: Dataset) -> Arrays:
    """Images `[examples, height, width, channels]` and labels of a whole split.

    Raises `ValueError` for a data set that is read from disk.
    """
    if not dataset.in_memory:
        raise ValueError(f"{dataset.name} is too large for memory; use `eval_batches`.")
    return dataset.source


def _eval_batch(dataset: Dataset, batch_size: int, batch: int) -> dict[str, np.ndarray]:
    places = int(batch) * batch_size + np.arange(batch_size)
    mask = places < len(dataset)
    return {**_read(dataset, np.where(mask, places, 0))._asdict(), "mask": mask}


def _read(dataset: Dataset, places: np.ndarray) -> Arrays:
    if dataset.in_memory:
        return Arrays(dataset.source.image[places], dataset.source.label[places])
    crop = functools.partial(augmentation.central_crop, size=_size(dataset))
    return _read_encoded(dataset, places, [crop] * len(places))


def _read_augmented(
    dataset: Dataset, places: np.ndarray, rows: np.ndarray, batch_size: int, seed: int, step: int
) -> Arrays:
    """Like `_read`, for these `rows` of the global batch."""
    how = dict(flip=dataset.flip, seed=seed, step=step)
    if not dataset.in_memory:
        size = _size(dataset)
        crops = [functools.partial(augmentation.random_crop, size=size, row=row, **how) for row in rows]
        return _read_encoded(dataset, places, crops)
    assert dataset.pad is not None  # data sets in memory are shifted, not cropped
    image, label = _read(dataset, places)
    return Arrays(augmentation.shift_and_flip(image, pad=dataset.pad, rows=rows, batch_size=batch_size, **how), label)


def _size(dataset: Dataset) -> tuple[int, int]:
    height, width, _ = dataset.image_shape
    return height, width


def _read_encoded(dataset: Dataset, places: np.ndarray, crops: list) -> Arrays:
    examples = dataset.source.__getitems__(places.tolist())
    images = np.empty((len(places), *dataset.image_shape), np.uint8)
    for image, example, crop in zip(images, examples, crops, strict=True):
        image[:] = crop(example["image"])
    return Arrays(images, np.array([example["label"] for example in examples], np.int32))


def shuffled(positions: Int[np.ndarray, "rows"], num_examples: int, seed: int) -> Int[np.ndarray, "rows"]:
    """The examples at `positions` of an endless stream of permutations of `num_examples`, one per epoch.

    >>> sorted(shuffled(np.arange(5, 10), 5, seed=0).tolist())
    [0, 1, 2, 3, 4]
    """
    epochs, within = np.divmod(positions, num_examples)
    examples = np.empty_like(within)
    for epoch in np.unique(epochs):
        examples[epochs == epoch] = _permutation(num_examples, seed, int(epoch))[within[epochs == epoch]]
    return examples


@functools.lru_cache(maxsize=4)  # a batch can span two epochs; drawing a permutation again takes 20 ms for 1.28 million
def _permutation(num_examples: int, seed: int, epoch: int) -> np.ndarray:
    return np.random.default_rng((seed, augmentation.SHUFFLE, epoch)).permutation(num_examples)


def _require_multiple(name: str, value: int, of: str, divisor: int) -> None:
    if divisor < 1:
        raise ValueError(f"`{of}` must be at least 1, got {divisor}.")
    if value < 1 or value % divisor:
        below = value // divisor * divisor
        near = " or ".join(str(multiple) for multiple in (below, below + divisor) if multiple > 0)
        raise ValueError(
            f"`{name}` must be a multiple of `{of}`, got {value} and {divisor}; the nearest `{name}` is {near}."
        )
