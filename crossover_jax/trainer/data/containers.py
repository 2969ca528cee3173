"""Converts the tables and records of pandas, polars, Arrow and Hugging Face to plain pytrees.

A library is imported only if the data came from it.
"""

import collections
import dataclasses
import functools
import types
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

PyTree = Any


def is_instance(value: Any, package: str, *class_names: str) -> bool:
    """Test `isinstance` by the names of a package and its classes, without importing it.

    >>> is_instance(np.ma.zeros(1), "numpy", "ndarray"), is_instance([], "pandas", "Series")
    (True, False)
    """
    return any(
        base.__name__ in class_names and base.__module__.partition(".")[0] == package for base in type(value).__mro__
    )


def as_columns(source: Any) -> Any:
    """Convert a table to a dict of columns that are indexed by position. Any other source stays as it is."""
    if is_instance(source, "datasets", "DatasetDict", "IterableDatasetDict"):
        raise ValueError(f"a task's data must be one split, got a dict of {list(source)}: choose one by its name.")
    if is_instance(source, "pandas", "DataFrame") or is_instance(source, "polars", "DataFrame"):
        return {name: as_columns(source[name]) for name in source.columns}
    if is_instance(source, "pyarrow", "Table", "RecordBatch"):
        return {name: as_columns(source[name]) for name in source.column_names}
    if isinstance(source, np.ndarray) and source.dtype.names:
        return {name: as_columns(source[name]) for name in source.dtype.names}
    if is_instance(source, "pandas", "Series"):  # a Series is indexed by label, not by position
        return source.to_numpy()
    if is_instance(source, "polars", "Series"):
        return source.to_list() if source.dtype.is_nested() or source.has_nulls() else source.to_numpy()
    if is_instance(source, "pyarrow", "Array", "ChunkedArray"):
        array = from_arrow(source)
        return source.to_pylist() if array is None else array
    if is_record(source):
        columns, treedef = _children(source)
        return treedef.unflatten(
            column.to_numpy() if is_instance(column, "pandas", "DataFrame") else as_columns(column)  # as in `(X, y)`
            for column in columns
        )
    return source


def is_record(node: Any) -> bool:
    """Return whether a node holds fields, as a dict, tuple or dataclass does, and not rows."""
    if isinstance(node, np.ndarray | list):
        return False
    if isinstance(node, Mapping | tuple):
        return True
    has_fields = dataclasses.is_dataclass(node) or isinstance(node, types.SimpleNamespace)
    return has_fields and not any(hasattr(node, method) for method in ("__getitem__", "__iter__", "__array__"))


def as_pytree(node: Any) -> PyTree:
    """Convert nested mappings, tuples and dataclasses to pytree nodes that JAX knows."""
    if not is_record(node):
        return node
    fields, treedef = _children(node)
    return treedef.unflatten(map(as_pytree, fields))


def _children(record: Any) -> tuple[list[Any], Any]:
    """Return a record's fields, and the structure of a pytree whose fields are accessed in the same way."""
    if isinstance(record, Mapping):
        record = dict(record)
    elif isinstance(record, tuple):
        record = record if hasattr(record, "_fields") else tuple(record)
    elif jax.tree_util.all_leaves([record]):
        is_dataclass = dataclasses.is_dataclass(record)
        names = tuple(field.name for field in dataclasses.fields(record)) if is_dataclass else tuple(vars(record))
        record = _named_tuple(names)(*(getattr(record, name) for name in names))
    return jax.tree.flatten(record, is_leaf=lambda node: node is not record)


@functools.cache
def _named_tuple(names: tuple[str, ...]) -> Any:
    return collections.namedtuple("Example", names)  # pyrefly: ignore  # the names are the user's


def from_arrow(column: Any) -> np.ndarray | None:
    """Convert an Arrow column to one numpy array, or return None if it is ragged, has nulls or is not numeric."""
    import pyarrow as pa

    if isinstance(column, pa.ChunkedArray):
        column = column.combine_chunks()
    if isinstance(column, pa.FixedShapeTensorArray) and not column.null_count:
        return column.to_numpy_ndarray()
    if isinstance(column, pa.ExtensionArray):
        column = column.storage
    shape = [len(column)]
    while isinstance(column, pa.ListArray | pa.LargeListArray | pa.FixedSizeListArray) and not column.null_count:
        lengths = np.unique(column.value_lengths())
        if len(lengths) != 1:
            return None
        shape.append(int(lengths[0]))
        column = column.flatten()
    if column.null_count or not isinstance(column, pa.IntegerArray | pa.FloatingPointArray | pa.BooleanArray):
        return None
    return column.to_numpy(zero_copy_only=False).reshape(shape)


class ArrowColumns:
    """Reads many rows of a Hugging Face data set at once, without a Python object for each number."""

    def __init__(self, dataset: Any):
        self._names = sorted(dataset[0])  # JAX flattens a dict in sorted order too
        self._dataset = dataset.with_format("arrow", columns=self._names)

    @classmethod
    def of(cls, source: Any) -> "ArrowColumns | None":
        """Wrap a Hugging Face data set; return None for other sources, and for one with a transform or decoder."""
        if type(source).__module__ != "datasets.arrow_dataset" or type(source).__name__ != "Dataset":
            return None
        if source.format["type"] not in (None, "numpy", "torch", "jax") or source.format["format_kwargs"]:
            return None
        columns = cls(source)
        return columns if columns.take(np.array([0])) else None

    def take(self, places: np.ndarray) -> list[Any] | None:
        """Gather these rows of each column, or return None unless all are numeric arrays."""
        table = self._dataset[places.tolist()]
        columns = [from_arrow(table[name]) for name in self._names]
        return None if any(column is None for column in columns) else columns


def has_batched_read(source: Any) -> bool:
    """Whether `source.__getitems__` exists, and no subclass has changed `__getitem__` without it."""
    for base in type(source).__mro__:
        if "__getitems__" in vars(base) or "__getitem__" in vars(base):
            return callable(vars(base).get("__getitems__"))
    return False
