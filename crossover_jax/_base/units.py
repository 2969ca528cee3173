"""Formats sizes and durations for messages and tables, and reads bandwidths."""

import re

BITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}


def parse_bandwidth(text: str, examples: str = "--link=100mbit") -> float:
    """Return the bytes per second of a value of `--link`. Raises `ValueError`, which ends with the `examples`.

    >>> parse_bandwidth("100mbit"), parse_bandwidth("2.5 Gbit/s"), parse_bandwidth("1e-05gbit")
    (12500000.0, 312500000.0, 1250.0)
    """
    match = re.fullmatch(r"((?:\d+\.?\d*|\.\d+)(?:e[-+]?\d\d?)?) ?([kmg]bit)(/s)?", text.strip().lower())
    if match is None or not float(match[1]):
        raise ValueError(
            f"`--link` must be a positive rate in kbit, mbit or gbit per second, got {text!r}: write {examples}."
        )
    return float(match[1]) * BITS[match[2]] / 8


def format_bytes(size: float) -> str:
    """Format a number of bytes in decimal units, as links and disks are measured.

    >>> format_bytes(570), format_bytes(250_000), format_bytes(1.6e12)
    ('570 B', '0.25 MB', '1,600.00 GB')
    """
    if size < 1e4:
        return f"{size:.0f} B"
    return f"{size / 1e6:.4g} MB" if size < 1e9 else f"{size / 1e9:,.2f} GB"


def format_seconds(seconds: float) -> str:
    """Format a duration.

    >>> [format_seconds(seconds) for seconds in (0.20031, 12.5, 1200, 9000)]
    ['200.3 ms', '12.5 s', '20.0 min', '2.5 h']
    """
    if seconds < 999:
        return f"{1e3 * seconds:.4g} ms" if seconds < 0.9999 else f"{seconds:.4g} s"
    return f"{seconds / 60:.1f} min" if seconds < 6000 else f"{seconds / 3600:,.1f} h"
