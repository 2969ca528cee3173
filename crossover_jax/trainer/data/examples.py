"""A user's data as a `Split`: arrays, or anything with `len` and indexing."""

import contextlib
import functools
import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from crossover_jax.leaves import flatten
from crossover_jax.trainer.data.split import Draw, Split

PyTree = Any
Preprocess = Callable[[Any, np.random.Generator | None], PyTree]
DIGESTED = 256  # examples, evenly spaced: reading all of a large source would take as long as an epoch


def as_split(source: Any, name: str, preprocess: Preprocess | None = None) -> Split:
    """`source`, the task's field `name`, as a `Split`. Raises `ValueError` for what cannot be one."""
    if isinstance(source, Split):
        return source
    if isinstance(source, Mapping | tuple):
        source = Columns(source, name)
    try:
        length = len(source)
    except TypeError:
        length = None
    if length is None or not hasattr(source, "__getitem__") or isinstance(source, str | bytes):
        raise ValueError(
            f"`{name}` must be arrays or have `len` and indexing, got {type(source).__name__}: a run resumes by "
            "reading from any position, so pass the data set itself, not a loader, stream or path."
        )
    if not length:
        raise ValueError(f"`{name}` must hold at least one example, got none.")
    return Examples(source, name, preprocess)


class Columns:
    """A dict or tuple of arrays, whose rows are the examples."""

    def __init__(self, columns: Mapping | tuple, name: str):
        names, self._columns, self._treedef = _flatten(columns)
        lengths = {key: len(x) if hasattr(x, "__len__") else None for key, x in zip(names, self._columns, strict=True)}
        if len(set(lengths.values())) != 1 or None in lengths.values():
            raise ValueError(f"`{name}` must be arrays with one row for each example, got the lengths {lengths}.")
        # A row of a JAX array would be a program of its own.
        self._columns = [np.asarray(x) if isinstance(x, jax.Array) else x for x in self._columns]

    def __len__(self) -> int:
        return len(self._columns[0])

    def __getitem__(self, place: int) -> PyTree:
        return self._treedef.unflatten(column[place] for column in self._columns)

    @property
    def arrays(self) -> list[Any]:
        return self._columns

    def take(self, places: np.ndarray) -> list[np.ndarray] | None:
        """These rows of each column at once; None unless all are plain arrays."""
        if all(type(column) in (np.ndarray, np.memmap) and column.dtype != object for column in self._columns):
            return [column[places] for column in self._columns]
        return None


class Examples:
    """The `Split` of a source that gives one example at a time. All must be like the first."""

    def __init__(self, source: Any, name: str, preprocess: Preprocess | None):
        self._source = source
        self._name = name
        self._preprocess = preprocess
        self._names, self._first, self._treedef = self._arrays(0, None)
        if not self._first:
            raise ValueError(f"an example of `{name}` must hold at least one array, got none.")

    def __len__(self) -> int:
        return len(self._source)

    @property
    def is_encoded(self) -> bool:
        return self._preprocess is not None or not isinstance(self._source, Columns | np.ndarray | list)

    @property
    def has_preprocess(self) -> bool:
        return self._preprocess is not None

    @property
    def columns(self) -> list[np.ndarray]:
        """The source's numpy arrays, if it consists of arrays."""
        columns = self._source.arrays if isinstance(self._source, Columns) else [self._source]
        return [column for column in columns if isinstance(column, np.ndarray)]

    @functools.cached_property
    def digest(self) -> str:
        found = hashlib.sha256()
        for place in np.unique(np.linspace(0, len(self) - 1, DIGESTED).astype(np.int64)).tolist():
            for leaf in self._checked(place, None):
                found.update(leaf.tobytes())
        return f"{self._name}:{len(self)}:{found.hexdigest()[:12]}"

    def shapes(self, rows: int) -> PyTree:
        return self._treedef.unflatten(jax.ShapeDtypeStruct((rows, *x.shape), x.dtype) for x in self._first)

    def read(self, places: np.ndarray, draw: Draw | None) -> PyTree:
        if self._preprocess is None and isinstance(self._source, Columns) and (columns := self._source.take(places)):
            with contextlib.suppress(ValueError):  # the loop below names the example that is wrong
                return self._treedef.unflatten(self._array(column, "", 0) for column in columns)
        examples = []
        for i, place in enumerate(places.tolist()):
            rng = None
            if draw is not None and self._preprocess is not None:
                rng = np.random.default_rng((draw.seed, draw.step, int(draw.rows[i])))
            examples.append(self._checked(place, rng))
        return self._treedef.unflatten(np.stack(column) for column in zip(*examples, strict=True))

    def _checked(self, place: int, rng: np.random.Generator | None) -> list[np.ndarray]:
        names, leaves, _ = self._arrays(place, rng)
        if names != self._names:
            raise ValueError(f"example {place} of `{self._name}` must have the keys {self._names}, got {names}.")
        for name, leaf, first in zip(names, leaves, self._first, strict=True):
            if leaf.shape != first.shape or not np.can_cast(leaf.dtype, first.dtype, "same_kind"):
                raise ValueError(
                    f"{self._describe(name, place)} must be {first.dtype}{list(first.shape)} like that of example 0, "
                    f"got {leaf.dtype}{list(leaf.shape)}: pad, crop or convert it in the task's `preprocess`."
                )
        return [leaf.astype(first.dtype, copy=False) for leaf, first in zip(leaves, self._first, strict=True)]

    def _arrays(self, place: int, rng: np.random.Generator | None) -> tuple[list[str], list[np.ndarray], Any]:
        try:
            example = self._source[place]
        except Exception as error:  # from the user's source, which may raise anything
            raise ValueError(
                f"example {place} of `{self._name}` cannot be read: {type(error).__name__}: {error}"
            ) from error
        if self._preprocess is not None:
            try:
                example = self._preprocess(example, rng)
            except ValueError as error:
                raise ValueError(f"for example {place} of `{self._name}`, {error}") from error
        names, leaves, treedef = _flatten(example)
        return names, [self._array(leaf, name, place) for name, leaf in zip(names, leaves, strict=True)], treedef

    def _array(self, leaf: Any, name: str, place: int) -> np.ndarray:
        """A leaf in the dtype that it has on the devices."""
        try:
            array = np.asarray(leaf)
        except ValueError:  # lists of unequal lengths
            array = np.empty((), object)
        if array.dtype.kind in "OSUMm":
            raise ValueError(
                f"{self._describe(name, place)} must be numbers, got {type(leaf).__name__}: convert or drop it in the "
                "task's `preprocess`."
            )
        narrow = array.astype(jax.dtypes.canonicalize_dtype(array.dtype), copy=False)
        if narrow is not array and array.dtype.kind in "iu" and not np.array_equal(narrow, array):
            raise ValueError(
                f"{self._describe(name, place)} must fit into {narrow.dtype}, got {array.min()} to {array.max()}: "
                "convert or drop it in the task's `preprocess`."
            )
        return narrow

    def _describe(self, name: str, place: int) -> str:
        example = f"example {place} of `{self._name}`"
        return f"{name!r} of {example}" if name else example


def _flatten(tree: Any) -> tuple[list[str], list[Any], Any]:
    """Names, leaves and structure of dicts and tuples. A list is one leaf, as in the rows of Hugging Face's data."""
    leaves = []

    def numbered(node: Any) -> PyTree:
        if isinstance(node, Mapping):
            return {key: numbered(value) for key, value in node.items()}
        if isinstance(node, tuple):
            below = [numbered(value) for value in node]
            return type(node)(*below) if hasattr(node, "_fields") else tuple(below)
        leaves.append(node)
        return len(leaves) - 1

    names, numbers, treedef = flatten(numbered(tree))
    return names, [leaves[number] for number in numbers], treedef
