"""Reads single leaves of a checkpoint on the host, a piece at a time, so that memory does not grow with the workers.

orbax restores only whole leaves, of all workers. So orbax only locates a leaf, and tensorstore reads its chunks. A
piece is one worker's values in a chunk, and a box is the tuple of slices that locates a piece in its leaf.
"""

import itertools
import math
import os
from collections.abc import Container, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import tensorstore as ts
from etils import epath

from crossover_jax.trainer.checkpoints.checksums import piece_checksums
from crossover_jax.trainer.checkpoints.errors import Damaged, classify_read_errors
from crossover_jax.trainer.checkpoints.folders import FOLDER
from crossover_jax.trainer.files.paths import RunPath, is_bucket, plain_name
from crossover_jax.trainer.files.record import Record

Box = tuple[slice, ...]
BLOCK = 2**16  # elements that are worked on at once: they stay in the processor's cache


class StoredLeaves:
    """The leaves of one checkpoint, by the names in its record. Every method raises `Damaged` and `Unreadable`."""

    def __init__(self, workdir: RunPath, record: Record, item: str = "state"):
        self._described = record.leaves
        self._stored_once = record.stored_once
        self._folder = workdir / FOLDER / str(record.step)
        self._verified: set[str] = set()
        self._state = self._folder / item if is_bucket(workdir) else os.path.abspath(self._folder / item)
        with classify_read_errors(self._folder), plain_name(self._state) as state:
            metadata: Any = ocp.PyTreeCheckpointHandler().metadata(epath.Path(state))
        self._driver = "zarr3" if metadata.use_zarr3 else "zarr"
        self._keys: dict[str, list[str]] = {}
        self._arrays: dict[str, str] = {}
        for path, leaf in jax.tree.leaves_with_path(metadata.tree):
            keys = [jax.tree_util.keystr((key,), simple=True) for key in path]
            name = self.recorded_name("/".join(keys))
            self._keys[name] = keys
            self._arrays[name] = leaf.name

    def shape(self, name: str) -> jax.ShapeDtypeStruct:
        """Return the shape and dtype of a stored leaf, without the axis of workers."""
        shape, dtype = self._described[name]["array"]
        return jax.ShapeDtypeStruct(shape[1:], jnp.dtype(dtype))

    def nested_shapes(self, part: str) -> Any:
        """Return the shapes of one worker's "params" or "model_state" as nested dicts, for a reader without a task."""
        tree: dict[str, Any] = {part: {}}
        for name in self._described:
            if name.partition("/")[0] == part:
                with classify_read_errors(self._folder, name):
                    *parents, last = self._keys[name]
                node = tree
                for key in parents:
                    node = node.setdefault(key, {})
                node[last] = self.shape(name)
        return tree[part]

    def recorded_name(self, name: str) -> str:
        """Translate a leaf's path, in `nested_shapes` or in the task's tree, to its name in the checkpoint's record."""
        return recorded_name(name, self._described)

    def whole(self, name: str) -> np.ndarray:
        """Read a whole leaf, of all workers, into a numpy array."""
        shape, dtype = self._described[name]["array"]
        leaf = np.empty(shape, jnp.dtype(dtype))
        for worker, box, piece in self.pieces(name):
            leaf[worker, *box] = piece
        return leaf

    def of_workers(self, name: str, workers: range) -> np.ndarray:
        """Read a leaf's values for consecutive workers. The caller must compare their checksums."""
        like = self.shape(name)
        if not like.size:
            return np.zeros((len(workers), *like.shape), like.dtype)
        with classify_read_errors(self._folder, name), plain_name(self._state) as state:
            return np.asarray(self._open(state, name)[workers.start : workers.stop].read().result(), like.dtype)

    def verify_model(self) -> None:
        """Read the parameters and the model's state, only to compare their checksums."""
        for name in self._described:
            if name.partition("/")[0] in ("params", "model_state"):
                for _ in self.pieces(name):
                    pass

    def pieces(self, name: str, only: int | None = None) -> Iterator[tuple[int, Box, np.ndarray]]:
        """Read a leaf chunk by chunk, and yield `(worker, slices, values)` for all workers in order, or `only` one.

        The checksum is compared after the last piece. It covers all workers, so the first pass reads them all.
        """
        shape, _ = self._described[name]["array"]
        if not math.prod(shape):
            return
        is_verified = name in self._verified
        sums = np.zeros(2, np.uint32)
        with classify_read_errors(self._folder, name), plain_name(self._state) as state:
            array = self._open(state, name)
            chunk_workers, *chunk_shape = array.chunk_layout.read_chunk.shape
            is_once = name in self._stored_once
            groups = boxes(shape[:1], shape[:1] if is_once else [chunk_workers])
            if only is not None and is_verified:
                groups = [(slice(only, only + 1),)]
            for box, (workers,) in itertools.product(boxes(shape[1:], chunk_shape), groups):
                chunk = array[slice(1) if is_once else workers, *box].read().result()
                if is_once:
                    chunk = np.broadcast_to(chunk, (workers.stop - workers.start, *chunk.shape[1:]))
                if not is_verified:
                    sums += _checksums(chunk, (workers, *box), shape)
                for worker in range(workers.start, workers.stop):
                    if only in (None, worker):
                        yield worker, box, chunk[worker - workers.start, ...]
        if not is_verified and sums.tolist() != self._described[name]["sums"]:
            raise Damaged(f"{name} is not as it was saved")
        self._verified.add(name)

    def _open(self, state: str, name: str) -> Any:
        base = f"{state}/" if is_bucket(state) else {"driver": "file", "path": f"{state}/"}
        store = {"driver": "ocdbt", "base": base, "path": f"{self._arrays[name]}/"}
        return ts.open({"driver": self._driver, "kvstore": store}, read=True).result()


def recorded_name(path: str, names: Container[str]) -> str:
    """Return a leaf's name among a record's `names`, which leave out the attribute in which flax.nnx keeps an array."""
    return path if path in names else path.rpartition("/")[0]


def boxes(shape: Sequence[int], box_shape: Sequence[int]) -> list[Box]:
    """Return the slices that tile an array with boxes of `box_shape`."""
    edges = [
        [slice(start, min(start + step, size)) for start in range(0, size, step)]
        for size, step in zip(shape, box_shape, strict=True)
    ]
    return list(itertools.product(*edges))


def blocks(shape: Sequence[int]) -> list[Box]:
    """Return the slices that split an array into contiguous blocks of at most `BLOCK` elements."""
    return boxes(shape, [max(1, BLOCK // max(1, math.prod(shape[axis + 1 :]))) for axis in range(len(shape))])


def _checksums(chunk: np.ndarray, box: Box, leaf_shape: Sequence[int]) -> np.ndarray:
    """Return what a chunk adds to the two checksums of its leaf."""
    sums = np.zeros(2, np.uint32)
    for block in blocks(chunk.shape):
        origin = [outer.start + inner.start for outer, inner in zip(box, block, strict=True)]
        sums += piece_checksums(chunk[block], origin, leaf_shape)
    return sums
