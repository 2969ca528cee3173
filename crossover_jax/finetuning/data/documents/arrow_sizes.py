"""Measures the compressed batches of an Arrow file before they are read: pyarrow unpacks each batch as a whole.

pyarrow does not expose the uncompressed size. The first eight bytes of each buffer hold it, and each message's
FlatBuffer metadata locate the buffers (see Message.fbs of the Arrow format).
"""

import contextlib
import pathlib
import struct

import pyarrow
import pyarrow.ipc

from crossover_jax.finetuning.data.documents.sources import BadInput
from crossover_jax.trainer.limits import expands_too_far

FEATHER = b"ARROW1\0\0"  # a stream of messages follows
# Field indices in the FlatBuffer tables.
MESSAGE_HEADER = 2
DICTIONARY_DATA = 1
BATCH_BUFFERS = 2
BATCH_COMPRESSION = 3


def require_bounded(path: pathlib.Path) -> None:
    """Raise `BadInput` if a batch would decompress beyond the size limit. Damage is left to the reader."""
    with contextlib.suppress(pyarrow.ArrowException, OSError, struct.error), pyarrow.memory_map(str(path)) as file:
        if file.read(len(FEATHER)) != FEATHER:
            file.seek(0)
        for message in pyarrow.ipc.MessageReader.open_stream(file):
            unpacked = _unpacked_bytes(message) if message.type in ("record batch", "dictionary") else 0
            if unpacked and (cause := expands_too_far(unpacked, unpacked / message.body.size)):
                raise BadInput(f"a record batch {cause}: write smaller batches, or do not compress them")


def _unpacked_bytes(message: pyarrow.ipc.Message) -> int:
    """Return a batch's size after decompression, or zero if it is not compressed."""
    metadata = message.metadata.to_pybytes()
    batch = _find_child(metadata, _follow_offset(metadata, 0), MESSAGE_HEADER)
    if batch and message.type == "dictionary":
        batch = _find_child(metadata, batch, DICTIONARY_DATA)
    if not batch or not _find_child(metadata, batch, BATCH_COMPRESSION):
        return 0
    vector = _find_child(metadata, batch, BATCH_BUFFERS)
    (count,) = struct.unpack_from("<I", metadata, vector)
    buffers = struct.iter_unpack("<qq", metadata[vector + 4 : vector + 4 + 16 * count])
    sizes = [struct.unpack_from("<q", message.body, offset)[0] for offset, length in buffers if length]
    return sum(size for size in sizes if size > 0)  # -1: this buffer is stored as it is


def _find_child(metadata: bytes, table: int, field: int) -> int:
    """Return the position of the FlatBuffer table or vector in a table's field, or zero if it is absent."""
    vtable = table - struct.unpack_from("<i", metadata, table)[0]
    (vtable_size,) = struct.unpack_from("<H", metadata, vtable)
    entry = 4 + 2 * field
    offset = struct.unpack_from("<H", metadata, vtable + entry)[0] if entry < vtable_size else 0
    return _follow_offset(metadata, table + offset) if offset else 0


def _follow_offset(metadata: bytes, position: int) -> int:
    return position + struct.unpack_from("<I", metadata, position)[0]
