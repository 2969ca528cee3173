"""Reads the counters of `device.memory_stats()`."""

from collections.abc import Mapping


def peak_bytes(memory_stats: Mapping[str, int]) -> int:
    """Return a device's peak memory use in bytes, including the temporaries of its programs.

    A TPU counts the temporaries of its programs apart from its arrays.

    >>> peak_bytes({"peak_bytes_in_use": 15, "peak_bytes_reserved": 63})
    78
    """
    return memory_stats.get("peak_bytes_in_use", 0) + memory_stats.get("peak_bytes_reserved", 0)
