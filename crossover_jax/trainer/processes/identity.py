"""Digests that identify the code and abbreviate long values."""

import functools
import hashlib
import pathlib

import numpy as np

SOURCES = [pathlib.Path(__file__).resolve().parents[2]]


def digest(*parts: bytes | np.ndarray) -> str:
    """Return the first twelve hexadecimal digits of the SHA-256 of these bytes and arrays."""
    hasher = hashlib.sha256()
    for part in parts:
        hasher.update(np.ascontiguousarray(part).data if isinstance(part, np.ndarray) else part)
    return hasher.hexdigest()[:12]


@functools.cache
def code_version() -> str:
    """Return a hash of the package's source code, as it was when this process first asked."""
    files = sorted(path for source in SOURCES for path in source.rglob("*.py"))
    return digest(*(part for path in files for part in (path.name.encode(), path.read_bytes())))
