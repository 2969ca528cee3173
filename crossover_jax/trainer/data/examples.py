"""Wraps a user's arrays, or any source with `len` and indexing, as a `Split`.

Each example is read, passed through the task's `preprocess`, checked against example 0, and stacked into a batch.
Numeric tables without `preprocess` take a fast path that gathers whole batches. A `place` is an example's index.
"""

import contextlib
import functools
import hashlib
import math
from collections.abc import Callable, Iterable
from typing import Any

import jax
import numpy as np

from crossover_jax._base.leaves import flatten
from crossover_jax.trainer.data.containers import ArrowColumns, as_pytree, has_batched_read, is_record
from crossover_jax.trainer.data.split import Draw, Split

PyTree = Any
Preprocess = Callable[[Any, np.random.Generator | None], PyTree]
NUM_HASHED = 256  # the number of evenly spaced examples that are hashed; hashing all would take as long as an epoch


def as_split(source: Any, name: str, preprocess: Preprocess | None = None) -> Split:
    """Wrap arrays or an indexable source, the task's field `name`, as a `Split`. Raises `ValueError` for others."""
    if isinstance(source, Split):
        return source
    if is_record(source):
        source = Columns(source, name)
    try:
        length = len(source)
    except TypeError:
        length = None
    if length is None or not hasattr(source, "__getitem__") or isinstance(source, str | bytes):
        raise ValueError(
            f"`{name}` must be arrays, a table, a data set or a stream, got {type(source).__name__}: load the data in "
            "the task's function."
        )
    if not length:
        raise ValueError(f"`{name}` must hold at least one example, got none.")
    return Examples(source, name, preprocess)


class Columns:
    """A dict, tuple or dataclass of arrays, whose rows are the examples."""

    def __init__(self, columns: PyTree, name: str):
        names, self._columns, self._treedef = _flatten(columns)
        lengths = {key: len(x) if hasattr(x, "__len__") else None for key, x in zip(names, self._columns, strict=True)}
        if len(set(lengths.values())) != 1 or None in lengths.values():
            raise ValueError(f"`{name}` must be arrays with one row for each example, got the lengths {lengths}.")
        # Convert to numpy, because indexing a JAX array would dispatch a computation for each row.
        self._columns = [np.asarray(x) if isinstance(x, jax.Array) else x for x in self._columns]

    def __len__(self) -> int:
        return len(self._columns[0])

    def __getitem__(self, place: int) -> PyTree:
        return self._treedef.unflatten(column[place] for column in self._columns)

    @property
    def arrays(self) -> list[Any]:
        return self._columns

    def take(self, places: np.ndarray) -> list[np.ndarray] | None:
        """Gather these rows of each column at once, or return None unless all are plain arrays."""
        if all(type(column) in (np.ndarray, np.memmap) and column.dtype != object for column in self._columns):
            return [column[places] for column in self._columns]
        return None


class Examples:
    """A `Split` over an indexable source, whose examples must all have the keys, shapes and dtypes of the first."""

    def __init__(self, source: Any, name: str, preprocess: Preprocess | None):
        self._source = source
        self._name = name
        self._preprocess = preprocess
        self._names, self._first, self._treedef = self._preprocess_and_flatten(self._read_example(0), 0, None)
        if not self._first:
            raise ValueError(f"an example of `{name}` must hold at least one array, got none.")
        self._random_names: set[str] = set()
        self._table = None  # if set, the fast path that reads a whole batch at once
        if preprocess is None:
            self._table = source if isinstance(source, Columns) else ArrowColumns.of(source)

    def __len__(self) -> int:
        return len(self._source)

    @property
    def is_encoded(self) -> bool:
        """Whether reading an example is expensive, so that a batch should be divided among threads."""
        return self._preprocess is not None or (self._table is None and not isinstance(self._source, np.ndarray | list))

    @property
    def has_preprocess(self) -> bool:
        return self._preprocess is not None

    @property
    def columns(self) -> list[np.ndarray]:
        """The source's numpy arrays, if it consists of arrays."""
        columns = self._source.arrays if isinstance(self._source, Columns) else [self._source]
        return [column for column in columns if isinstance(column, np.ndarray)]

    @property
    def digest(self) -> str:
        """Identify the data by their name, their length and a hash of sampled examples."""
        return f"{self._name}:{len(self)}:{self._sample_digest}"

    def detect_randomness(self) -> bool:
        """Read sample examples repeatedly, and return whether any of their arrays differs between reads.

        From then on, the digest includes only the shape of such an array, not its values.
        """
        indices = self._indices_to_hash()
        num_reads = math.ceil(NUM_HASHED / len(indices))  # a few examples could be the same twice by chance
        if all(
            self._sample_digest == self._hash_examples(map(self._read_example, indices), indices)
            for _ in range(num_reads)
        ):
            return self.is_random
        del self._sample_digest
        for index in indices * num_reads:
            once, again = (self._to_checked_arrays(self._read_example(index), index, None) for _ in range(2))
            for name, first, second in zip(self._names, once, again, strict=True):
                if first.tobytes() != second.tobytes():
                    self._random_names.add(name)
        return self.is_random

    @property
    def is_random(self) -> bool:
        """Whether an example was found to differ between two reads."""
        return bool(self._random_names)

    def shapes(self, rows: int) -> PyTree:
        return self._treedef.unflatten(jax.ShapeDtypeStruct((rows, *x.shape), x.dtype) for x in self._first)

    def read(self, places: np.ndarray, draw: Draw | None) -> PyTree:
        """Read the examples at the indices `places` as one batch, augmented unless `draw` is None."""
        if self._table is not None and (columns := self._table.take(places)):
            with contextlib.suppress(ValueError):  # on an error, fall back to `stack`, which names the bad example
                return self._treedef.unflatten(map(self._check_and_cast_column, columns, self._first))
        return self.stack(self._read_examples(places.tolist()), places, draw)

    def stack(self, examples: Iterable[Any], places: np.ndarray, draw: Draw | None) -> PyTree:
        """Preprocess and check raw examples, and stack them into a batch."""
        rows = []
        for i, (place, example) in enumerate(zip(places.tolist(), examples, strict=True)):
            rng = None
            if draw is not None and self._preprocess is not None:
                rng = np.random.default_rng((draw.seed, draw.step, int(draw.rows[i])))
            rows.append(self._to_checked_arrays(example, place, rng))
        return self._treedef.unflatten(np.stack(column) for column in zip(*rows, strict=True))

    def _check_and_cast_column(self, column: np.ndarray, first: np.ndarray) -> np.ndarray:
        if column.shape[1:] != first.shape:
            raise ValueError(f"examples must have the shape {first.shape}, got {column.shape[1:]}.")
        return self._to_array(column, "", 0).astype(first.dtype, copy=False)

    def _indices_to_hash(self) -> list[int]:
        return np.unique(np.linspace(0, len(self) - 1, NUM_HASHED).astype(np.int64)).tolist()

    @functools.cached_property
    def _sample_digest(self) -> str:
        places = self._indices_to_hash()
        return self._hash_examples(map(self._read_example, places), places)

    def _hash_examples(self, examples: Iterable[Any], places: list[int]) -> str:
        digest = hashlib.sha256()
        for place, example in zip(places, examples, strict=False):
            for name, leaf in zip(self._names, self._to_checked_arrays(example, place, None), strict=True):
                digest.update(repr(leaf.shape).encode() if name in self._random_names else leaf.tobytes())
        return digest.hexdigest()[:12]

    def _read_examples(self, places: list[int]) -> Iterable[Any]:
        if has_batched_read(self._source):
            # On an error, fall back to `_read_example`, which names the bad example.
            with contextlib.suppress(Exception):
                examples = self._source.__getitems__(places)
                if isinstance(examples, list) and len(examples) == len(places):  # some give a collated batch
                    return examples
        return map(self._read_example, places)

    def _read_example(self, place: int) -> Any:
        try:
            return self._source[place]
        except Exception as error:  # from the user's source, which may raise anything
            raise ValueError(
                f"example {place} of `{self._name}` cannot be read: {type(error).__name__}: {error}"
            ) from error

    def _to_checked_arrays(self, example: Any, place: int, rng: np.random.Generator | None) -> list[np.ndarray]:
        """Convert an example to arrays, and require the keys, shapes and dtypes of the first example."""
        names, leaves, _ = self._preprocess_and_flatten(example, place, rng)
        if names != self._names:
            raise ValueError(f"example {place} of `{self._name}` must have the keys {self._names}, got {names}.")
        for name, leaf, first in zip(names, leaves, self._first, strict=True):
            if leaf.shape != first.shape or not np.can_cast(leaf.dtype, first.dtype, "same_kind"):
                raise ValueError(
                    f"{self._name_leaf(name, place)} must be {first.dtype}{list(first.shape)} like that of example 0, "
                    f"got {leaf.dtype}{list(leaf.shape)}: pad, crop or convert it in the task's `preprocess`."
                )
        # Copies, because a source may reuse its arrays.
        return [leaf.astype(first.dtype) for leaf, first in zip(leaves, self._first, strict=True)]

    def _preprocess_and_flatten(
        self, example: Any, place: int, rng: np.random.Generator | None
    ) -> tuple[list[str], list[np.ndarray], Any]:
        if self._preprocess is not None:
            try:
                example = self._preprocess(example, rng)
            except ValueError as error:
                raise ValueError(f"for example {place} of `{self._name}`, {error}") from error
        names, leaves, treedef = _flatten(example)
        return names, [self._to_array(leaf, name, place) for name, leaf in zip(names, leaves, strict=True)], treedef

    def _to_array(self, leaf: Any, name: str, place: int) -> np.ndarray:
        """Convert a leaf to a numpy array in the dtype that it has on the devices."""
        try:
            array = np.asarray(leaf)
        except ValueError:  # lists of unequal lengths
            array = np.empty((), object)
        if array.dtype.kind in "OSUMm":
            raise ValueError(
                f"{self._name_leaf(name, place)} must be numbers, got {type(leaf).__name__}: convert or drop it in the "
                "task's `preprocess`."
            )
        converted = array.astype(jax.dtypes.canonicalize_dtype(array.dtype), copy=False)
        if converted is not array and array.dtype.kind in "iu" and not np.array_equal(converted, array):
            raise ValueError(
                f"{self._name_leaf(name, place)} must fit into {converted.dtype}, got {array.min()} to {array.max()}: "
                "convert or drop it in the task's `preprocess`."
            )
        return converted

    def _name_leaf(self, name: str, place: int) -> str:
        """Name an array of an example for an error message."""
        example = f"example {place} of `{self._name}`"
        return f"{name!r} of {example}" if name else example


def _flatten(tree: Any) -> tuple[list[str], list[Any], Any]:
    """Flatten nested records into names, leaves and structure. A list is one leaf, as in Hugging Face's rows."""
    leaves, treedef = jax.tree.flatten(as_pytree(tree), is_leaf=lambda node: not is_record(node))
    return _leaf_names(treedef), leaves, treedef


@functools.lru_cache(maxsize=16)
def _leaf_names(treedef: Any) -> list[str]:
    names, _, _ = flatten(treedef.unflatten(range(treedef.num_leaves)))
    return names
