"""Splits a pytree, such as a training state, into messages (`Pieces`), and reassembles it exactly (`Receiver`).

A box is a rectangular slice of a leaf. A piece is the boxes in one message, which has a bounded size.
"""

import collections
import concurrent.futures
import hashlib
import itertools
import json
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.leaves import PyTree, flatten, unwrap_static_leaves, wrap_static_leaves
from crossover_jax.islands.network.stream import Head, LinkError, as_bytes
from crossover_jax.islands.protocol.layout import digest
from crossover_jax.islands.transfer import boxes
from crossover_jax.islands.transfer.hosts import Hosts
from crossover_jax.islands.transfer.staging import StagedShards

PYTHON = (bool, int, float, complex, str)
WIDE_DTYPES = ("int64", "uint64", "float64", "complex128")  # numpy has them, and JAX by default narrows them
MOST_CHECKSUMS = 1 << 15  # the number of checksums that fit into a request's header


class Spoiled(Exception):
    """A received tree has a NaN in it. Infinite numbers are allowed: some optimizers use them."""


class Batch(NamedTuple):
    """Consecutive pieces of a tree, copied at one moment."""

    description: Head  # the same in all batches of a tree
    pieces: list[list[np.ndarray]]
    values: list[Any] | None  # the tree's scalars, in its last batch


class Pieces:
    """A pytree, split into pieces for sending.

    Optimizer moments, recognized by paths that end in one of `parameters`, go into the same pieces as their parameter.

    Scalars travel as JSON with the last piece, so a Python integer may have any size. Raises `ValueError` for a leaf
    that is no array, number or string.
    """

    def __init__(self, tree: PyTree, parameters: Collection[str] = ()):
        names, self.leaves, self._tree = flatten(wrap_static_leaves(tree))
        kinds = [_shape_and_dtype(name, leaf) for name, leaf in zip(names, self.leaves, strict=True)]
        self.digest = digest([[name, *kind] for name, kind in zip(names, kinds, strict=True)])
        self.shapes = [shape for shape, _ in kinds]
        self.dtypes = [dtype for _, dtype in kinds]
        self.scalars = [i for i, shape in enumerate(self.shapes) if not shape]
        families: dict[Any, list[int]] = {}
        parameters = set(parameters)
        for i, (name, shape) in enumerate(zip(names, self.shapes, strict=True)):
            if shape:
                families.setdefault((_parameter_suffix(name, parameters), shape), []).append(i)
        self.boxes = boxes.split_into_messages(list(families.values()), self.shapes) or [[]]

    def describe(self) -> Head:
        """Return the header of a transfer: a hash of the tree's structure, and which host arrays have 64 bits."""
        arrays = {i: leaf for i, leaf in enumerate(self.leaves) if isinstance(leaf, np.ndarray) and leaf.ndim}
        wide = {str(i): leaf.dtype.name for i, leaf in arrays.items() if leaf.dtype.name != self.dtypes[i]}
        return {"digest": self.digest, "wide": wide}

    def batch(self, first: int, num_bytes: int, copied: Callable[[Sequence[Any]], list[np.ndarray]]) -> Batch:
        """Copy pieces of the tree to the host, from number `first` on, until they have `num_bytes`."""
        pieces = []
        for piece in self.boxes[first:]:
            if pieces and num_bytes <= 0:
                return Batch(self.describe(), pieces, None)
            # Copy one box at a time: on CPU hosts, concurrent collectives could get mixed up.
            pieces.append([copied([boxes.read_box(_unwrap_prng_key(self.leaves[box.leaf]), box)])[0] for box in piece])
            num_bytes -= sum(box.size * jnp.dtype(self.dtypes[box.leaf]).itemsize for box in piece)
        scalars = [self.leaves[i] for i in self.scalars]
        values = [_scalar_to_json(copied([leaf])[0] if isinstance(leaf, jax.Array) else leaf) for leaf in scalars]
        return Batch(self.describe(), pieces, values)

    def body(self, number: int) -> bytearray:
        """Serialize one piece as a peer would send it. This host must hold all of it."""
        arrays = [
            np.array(boxes.read_box(_unwrap_prng_key(self.leaves[box.leaf]), box), order="C")
            for box in self.boxes[number]
        ]
        return bytearray().join(map(as_bytes, arrays))

    def checksums(self) -> list[str]:
        """Hash the first pieces, so that a peer can skip those that are equal. Empty if leaves span several hosts."""
        if not all(leaf.is_fully_addressable for leaf in self.leaves if isinstance(leaf, jax.Array)):
            return []
        return [checksum([self.body(number)]) for number in range(min(len(self.boxes), MOST_CHECKSUMS))]

    def slices(self) -> list[boxes.Slice]:
        """List the distinct pairs of leaf and slice shape for which `batch` needs a compiled program, in its order."""
        pairs = []
        for box in itertools.chain.from_iterable(self.boxes):
            leaf = self.leaves[box.leaf]
            if isinstance(leaf, jax.Array) and not _is_prng_key(leaf) and box.shape != leaf.shape:
                sharding = boxes.committed_sharding(leaf)
                pairs.append((jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding), box.shape))
        return list(dict.fromkeys(pairs))

    def placed(self, values: Sequence[Any]) -> PyTree:
        """Build a tree from these leaf values, with this tree's structure and shardings."""
        return unwrap_static_leaves(
            self._tree.unflatten(itertools.starmap(_device_put_like, zip(values, self.leaves, strict=True)))
        )


class Receiver:
    """Reassembles received pieces into `values`, the leaves of a tree shaped as `like`, in host memory.

    With `replace`, pieces are written straight into the arrays of `like` on the devices, which are donated: there are
    never two states. `progress(done, total)` is called with byte counts after each piece.
    """

    def __init__(self, like: Pieces, *, replace: bool = False, progress: Callable[[int, int], Any] | None = None):
        self.like = like
        self.digest = like.digest
        self.values: list[Any] = []
        self.has_replaced = False
        self.missing: set[int] = set()  # the indices of the pieces that have not arrived
        self.num_attempts = self.num_bytes = self._done = 0
        self._replace = replace
        # An array that appears as several leaves, such as the same zeros for both moments, cannot be donated.
        uses = collections.Counter(map(id, like.leaves))
        self._shared = {i for i, leaf in enumerate(like.leaves) if uses[id(leaf)] > 1}
        self._progress = progress
        self._dtypes: dict[int, np.dtype] = {}
        self._sizes: list[int] = []

    @property
    def num_taken(self) -> int:
        """The index at which a download can resume: that of the first missing piece.

        It is 0 if no piece is missing, because a donor sends the scalars only together with the last piece.
        """
        return min(self.missing, default=0)

    def begin(self, description: Head, first: int = 0) -> list[int]:
        """Start a download, or resume it at piece `first`; return each piece's size in bytes. Raises `LinkError`."""
        like = self.like
        wide = description.get("wide", {})
        dtypes = {}
        for i in (i for i, shape in enumerate(like.shapes) if shape):
            own = like.dtypes[i]
            received = wide.get(str(i), own) if isinstance(wide, dict) else None
            if received != own and not (
                received in WIDE_DTYPES and jax.dtypes.canonicalize_dtype(received).name == own
            ):
                raise LinkError("a description of arrays that is not in this protocol")
            dtypes[i] = jnp.dtype(received)
        self.num_attempts += 1
        if not first:
            self._dtypes = dtypes
            self.values = [None] * len(like.shapes)
            for i in (i for i in dtypes if not math.prod(like.shapes[i])):
                self.values[i] = np.empty(like.shapes[i], dtypes[i])
            self._sizes = [sum(box.size * dtypes[box.leaf].itemsize for box in piece) for piece in like.boxes]
        elif dtypes != self._dtypes:
            self.missing = set()
            raise LinkError("its arrays have other widths than those that have come so far")
        self.missing = set(range(first, len(like.boxes)))
        self.num_bytes, self._done = sum(self._sizes), sum(self._sizes[:first])
        return self._sizes

    def take(self, number: int, body: bytearray) -> None:
        """Store a received piece of the right length. Raises `Spoiled` if it has a NaN."""
        offset = 0
        for box in self.like.boxes[number]:
            i = box.leaf
            part = np.frombuffer(body, self._dtypes[i], box.size, offset).reshape(box.shape)
            offset += part.nbytes
            _raise_if_nan(part)
            self._write(box, part)
        self.missing.remove(number)
        self._done += len(body)
        if self._progress is not None:
            self._progress(self._done, self.num_bytes)

    def _write(self, box: boxes.Box, part: np.ndarray) -> None:
        """Write a received slice into its leaf, in place on the devices or into a buffer on the host."""
        i = box.leaf
        leaf = self.like.leaves[i]
        # JAX cannot write from a device into a leaf that a trainer has offloaded.
        is_on_devices = isinstance(leaf, jax.Array) and leaf.sharding.memory_kind != "pinned_host"
        if self._replace and is_on_devices and not _is_prng_key(leaf):
            self.has_replaced = True
            if i in self._shared:
                self._shared.remove(i)
                leaf = jnp.copy(leaf)
            self.values[i] = self.like.leaves[i] = jax.block_until_ready(boxes.write_box(leaf, box, part))
            return
        if self.values[i] is None:
            spans_hosts = isinstance(leaf, jax.Array) and not leaf.is_fully_addressable and not _is_prng_key(leaf)
            self.values[i] = StagedShards(leaf) if spans_hosts else np.empty(self.like.shapes[i], part.dtype)
        self.values[i][box.slices] = part

    def end(self, received: Any) -> None:
        """Complete a download with the tree's scalars. Raises `Spoiled`, and `LinkError` if they do not fit."""
        try:
            for i, value in zip(self.like.scalars, received or (), strict=True):
                self.values[i] = _scalar_from_json(value, self.like.leaves[i])
        except (TypeError, ValueError, OverflowError) as error:
            raise LinkError(f"its scalars do not fit ours: {str(error)[:200]}") from error

    def serve(self, transfer: concurrent.futures.Future | None) -> None:
        """Do nothing: with a single host, a download needs no help from the training loop's thread."""


def checksum(parts: Sequence[Any]) -> str:
    """Hash the bytes of a piece."""
    sha = hashlib.sha256()
    for part in parts:
        sha.update(as_bytes(part))
    return sha.hexdigest()[:20]


def broadcast_leaves(hosts: Hosts, like: Pieces, values: Sequence[Any] | None) -> list[Any]:
    """Broadcast the first host's leaf `values` to all hosts, for `like.placed`. All of them must call this.

    Each leaf goes to the devices before the next one is broadcast, so that no other host holds the whole tree.
    """
    if hosts.count == 1:
        assert values is not None
        return list(values)
    received = b""
    if values is not None:
        # First broadcast one JSON entry per leaf: an array's dtype, or a scalar's value.
        entries = [x.dtype.name if shape else _scalar_to_json(x) for x, shape in zip(values, like.shapes, strict=True)]
        received = json.dumps(entries).encode()
    _, received = hosts.broadcast({"body": len(received)}, received)
    leaves = []
    for i, (leaf, shape, entry) in enumerate(
        zip(like.leaves, like.shapes, json.loads(received.tobytes()), strict=True)
    ):
        if shape:
            body = b"" if values is None else as_bytes(values[i])
            _, body = hosts.broadcast({"body": len(body)}, body)
            leaves.append(_device_put_like(body.view(jnp.dtype(entry)).reshape(shape), leaf))
        else:
            leaves.append(_scalar_from_json(entry, leaf))
    return leaves


def _shape_and_dtype(name: str, leaf: Any) -> tuple[tuple[int, ...], str]:
    """Return shape and dtype as JAX sees them: a counter may be a Python integer at first, and an array later."""
    if isinstance(leaf, str):
        return (), "str"
    if _is_prng_key(leaf):
        return jax.eval_shape(jax.random.key_data, jax.ShapeDtypeStruct(leaf.shape, leaf.dtype)).shape, "uint32"
    dtype = getattr(leaf, "dtype", None)
    if dtype is None:
        dtype = next((np.dtype(kind) for kind in PYTHON if isinstance(leaf, kind)), None)
    if dtype is None or not (jnp.issubdtype(dtype, jnp.number) or dtype == np.bool_):
        raise ValueError(f"a state must have only arrays, numbers and strings, got {type(leaf).__name__} at {name!r}.")
    return np.shape(leaf) if hasattr(leaf, "dtype") else (), jax.dtypes.canonicalize_dtype(dtype).name


def _parameter_suffix(name: str, parameters: Collection[str]) -> str:
    """Return the longest name of a parameter in which `name` ends; else `name` itself.

    >>> _parameter_suffix("1/mu/head/kernel", {"kernel", "head/kernel"})
    'head/kernel'
    """
    keys = name.split("/")
    endings = ("/".join(keys[start:]) for start in range(len(keys) + 1))
    return next((ending for ending in endings if ending in parameters), name)


def _scalar_to_json(leaf: Any) -> Any:
    value = leaf.item() if hasattr(leaf, "item") else leaf
    return [value.real, value.imag] if isinstance(value, complex) else value


def _scalar_from_json(received: Any, like: Any) -> Any:
    value = complex(*received) if isinstance(received, list) else received
    if not isinstance(value, PYTHON) or isinstance(value, str) != isinstance(like, str):
        raise TypeError(f"got {type(value).__name__} for {type(like).__name__}")
    if isinstance(value, float | complex):
        _raise_if_nan(np.asarray(value))
    if not hasattr(like, "dtype"):
        return value
    array = np.array(value, like.dtype)
    return array[()] if isinstance(like, np.generic) else array


def _raise_if_nan(array: np.ndarray) -> None:
    if jnp.issubdtype(array.dtype, jnp.inexact) and np.isnan(array).any():
        raise Spoiled


def _device_put_like(value: Any, like: Any) -> Any:
    """Give a received value the dtype and the sharding of `like`, if that is a JAX array."""
    if isinstance(value, StagedShards):
        return value.on_devices()
    if isinstance(value, jax.Array) or not isinstance(like, jax.Array):
        return value
    if _is_prng_key(like):
        return jax.random.wrap_key_data(_device_put_like(value, _unwrap_prng_key(like)), impl=jax.random.key_impl(like))
    value = np.asarray(value, like.dtype)
    if like.sharding.is_fully_addressable:
        # `jit` moves uncommitted arrays, such as optax's counters, to the devices of the others.
        # A CPU device would share numpy's memory, which cannot be donated: the first step would copy the whole state.
        return jax.device_put(value, boxes.committed_sharding(like), may_alias=False)
    return jax.make_array_from_callback(value.shape, like.sharding, lambda index: value[index], dtype=value.dtype)


def _unwrap_prng_key(leaf: Any) -> Any:
    return jax.random.key_data(leaf) if _is_prng_key(leaf) else leaf


def _is_prng_key(leaf: Any) -> bool:
    return hasattr(leaf, "dtype") and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)
