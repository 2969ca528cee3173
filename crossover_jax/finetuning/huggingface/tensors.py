"""Reads and writes safetensors files.

Tensors are opened as `Lazy` arrays, which have a `shape` and a `dtype`, and read only the slice that is indexed.
Casting, transposing and stacking them is lazy too.
"""

import dataclasses
import hashlib
import json
import pathlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from crossover_jax.finetuning.huggingface import hub
from crossover_jax.trainer.files.model_files import write_json

DTYPES = {
    "F64": np.dtype(np.float64),
    "F32": np.dtype(np.float32),
    "F16": np.dtype(np.float16),
    "BF16": np.dtype(jnp.bfloat16),
    "I64": np.dtype(np.int64),  # BatchNorm's counters
    "I32": np.dtype(np.int32),
    "BOOL": np.dtype(np.bool_),
}
SHARD_BYTES = 2 * 2**30  # size limit of a written shard; one shard is in memory at a time

Slices = tuple[slice, ...]


class Lazy:
    """An array that is read when it is indexed by slices, or by `numpy.asarray`."""

    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: Slices) -> np.ndarray:
        """Read a part of the array. `index` has one slice per axis, with explicit start and stop."""
        raise NotImplementedError  # each subclass reads its own source

    def __getitem__(self, index: Any) -> np.ndarray:
        if index is Ellipsis:
            index = ()
        if not isinstance(index, tuple):
            index = (index,)
        if len(index) > self.ndim or any(not isinstance(part, slice) or part.step not in (None, 1) for part in index):
            raise IndexError(f"A tensor of shape {self.shape} takes slices without a step, got {index}.")
        whole = (*index, *[slice(None)] * (self.ndim - len(index)))
        return self.read(tuple(slice(*part.indices(size)[:2]) for part, size in zip(whole, self.shape, strict=True)))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self[...], dtype)

    @property
    def ndim(self) -> int:
        return len(self.shape)

    def astype(self, dtype: Any) -> "Lazy":
        return _Converted(self, self.shape, np.dtype(dtype))

    def transpose(self, *axes: int) -> "Lazy":
        return _Transposed(self, axes, tuple(self.shape[axis] for axis in axes), self.dtype)


@dataclasses.dataclass(eq=False)
class Stored(Lazy):
    """One tensor of a file."""

    path: pathlib.Path
    name: str
    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: Slices) -> np.ndarray:
        """Read a slice of the tensor from its safetensors file."""
        import safetensors

        # Reopen the file for each read, because pages that stay mapped count towards the process's memory.
        with safetensors.safe_open(self.path, framework="numpy") as file:
            if _slice_shape(index) == self.shape:
                return file.get_tensor(self.name)
            return file.get_slice(self.name)[index]


@dataclasses.dataclass(eq=False)
class Zeros(Lazy):
    """A lazy tensor of zeros."""

    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: Slices) -> np.ndarray:
        return np.zeros(_slice_shape(index), self.dtype)


@dataclasses.dataclass(eq=False)
class _Converted(Lazy):
    source: Lazy
    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: Slices) -> np.ndarray:
        """Read a slice of the source and cast it to `dtype`. Raises `ValueError` if a value overflows."""
        values = self.source.read(index)
        try:
            with np.errstate(over="raise"):
                return values.astype(self.dtype, copy=False)
        except FloatingPointError:
            raise ValueError(
                f"A weight of {np.abs(values).max():g} does not fit {self.dtype}: take a wider dtype."
            ) from None


@dataclasses.dataclass(eq=False)
class _Transposed(Lazy):
    source: Lazy
    axes: tuple[int, ...]
    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: Slices) -> np.ndarray:
        """Read the corresponding slice of the source, and transpose it."""
        in_source = tuple(index[self.axes.index(axis)] for axis in range(self.ndim))
        return np.ascontiguousarray(self.source.read(in_source).transpose(self.axes))


@dataclasses.dataclass(eq=False)
class _Stacked(Lazy):
    sources: tuple[Lazy, ...]
    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: Slices) -> np.ndarray:
        """Read a slice from each source that the first axis selects, and stack the slices."""
        stacked = np.empty(_slice_shape(index), self.dtype)
        for row, source in enumerate(self.sources[index[0]]):
            stacked[row] = source.read(index[1:])
        return stacked


def stack(tensors: Sequence[Lazy]) -> Lazy:
    """Lazily stack tensors of one shape along a new first axis."""
    dtypes = {tensor.dtype for tensor in tensors}
    dtype = tensors[0].dtype if len(dtypes) == 1 else np.dtype(np.float32)
    return _Stacked(tuple(tensors), (len(tensors), *tensors[0].shape), dtype)


def read_folder(folder: pathlib.Path) -> dict[str, Stored]:
    """Return the tensors of the model in `folder`, from one file or its shards. Reads only their headers."""
    tensors = {}
    for name in hub.weight_files(folder):
        if name == hub.WEIGHTS and not (folder / name).is_file():
            raise ValueError(
                f"{folder} must have {hub.WEIGHTS} or {hub.INDEX}, got neither: convert weights of other formats, as "
                "`save_pretrained` of transformers does."
            )
        tensors.update(read_file(folder / name))
    return tensors


def read_file(path: pathlib.Path) -> dict[str, Stored]:
    """Open the tensors of one safetensors file lazily. Raises `ValueError` if it is missing, cut short or quantized."""
    hub.require_extra()
    import safetensors

    if not path.is_file():
        raise ValueError(f"{path} is missing: copy or download the whole model again.")
    try:
        with safetensors.safe_open(path, framework="numpy") as file:
            parts = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118  # it is no dict
            headers = {name: (tuple(part.get_shape()), part.get_dtype()) for name, part in parts.items()}
    except (safetensors.SafetensorError, OSError) as error:
        raise ValueError(
            f"{path} must be a whole safetensors file ({error}): copy or download it again, in a clone with "
            "`git lfs pull`."
        ) from None
    tensors = {}
    for name, (shape, dtype) in headers.items():
        if dtype not in DTYPES:
            raise ValueError(f"{name} in {path} has the type {dtype}: use a model that is not quantized.")
        tensors[name] = Stored(path, name, shape, DTYPES[dtype])
    return tensors


def digest(tensors: Mapping[str, Stored]) -> str:
    """Hash the contents of the tensors' files, independently of their paths."""
    file_hashes = sorted(map(_sha256, {tensor.path for tensor in tensors.values()}))
    return hashlib.sha256(" ".join(file_hashes).encode()).hexdigest()[:16]


def sample_digest(tensors: Mapping[str, Stored]) -> str:
    """Hash the first row of each projection, which tells models apart quickly however their files are split."""
    hashed = hashlib.sha256()
    for name in sorted(tensors):
        if name.endswith("proj.weight"):  # skip tied heads and buffers, which only some programs save
            hashed.update(tensors[name][:1].astype(jnp.bfloat16).tobytes())
    return hashed.hexdigest()[:16]


def _sha256(path: pathlib.Path) -> str:
    """Return the SHA-256 of a file's contents, taking it from the blob's name if the file is in the Hub's cache."""
    # Follow only one symlink: the Hub's blob may itself link to a file that is named by another hash.
    target = path.readlink() if path.is_symlink() else path
    if target.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", target.name):
        return target.name  # the Hub's cache names large files by their SHA-256, which saves reading gigabytes
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def read_metadata(path: pathlib.Path) -> dict[str, str]:
    """Read the metadata in the header of a safetensors file that `read_file` has accepted."""
    import safetensors

    with safetensors.safe_open(path, framework="numpy") as file:
        return file.metadata() or {}


def write_file(path: pathlib.Path, tensors: Mapping[str, Any], metadata: Mapping[str, str] | None = None) -> None:
    """Write arrays or lazy tensors to one safetensors file that PyTorch's libraries can load."""
    import safetensors.numpy

    arrays = {name: np.asarray(tensor, order="C") for name, tensor in tensors.items()}
    path.touch()
    mode = path.stat().st_mode
    safetensors.numpy.save_file(arrays, path, metadata={"format": "pt", **(metadata or {})})
    path.chmod(mode)  # safetensors leaves a file that only its owner can read
    if metadata:
        _sort_metadata(path)


def _sort_metadata(path: pathlib.Path) -> None:
    """Sort a file's metadata keys. safetensors orders them randomly, so equal models would differ in checksum."""
    with open(path, "r+b") as file:
        size = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(size))
        header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
        file.seek(8)
        file.write(json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode().ljust(size))


def write_folder(folder: pathlib.Path, tensors: Mapping[str, Any], *, shard_bytes: int = SHARD_BYTES) -> None:
    """Write model.safetensors, or shards and their index if the tensors have more than `shard_bytes`."""
    shards: list[dict[str, Any]] = [{}]
    filled = 0
    for name, tensor in tensors.items():
        if shards[-1] and filled + _count_bytes(tensor) > shard_bytes:
            shards.append({})
            filled = 0
        shards[-1][name] = tensor
        filled += _count_bytes(tensor)
    if len(shards) == 1:
        write_file(folder / hub.WEIGHTS, tensors)
        return
    files = {}
    for number, shard in enumerate(shards, 1):
        filename = f"model-{number:05}-of-{len(shards):05}.safetensors"
        write_file(folder / filename, shard)
        files.update(dict.fromkeys(shard, filename))
    total = sum(map(_count_bytes, tensors.values()))
    write_json(folder / hub.INDEX, {"metadata": {"total_size": total}, "weight_map": files})


def _slice_shape(index: Slices) -> tuple[int, ...]:
    return tuple(max(part.stop - part.start, 0) for part in index)


def _count_bytes(tensor: Any) -> int:
    return int(np.prod(tensor.shape)) * tensor.dtype.itemsize
