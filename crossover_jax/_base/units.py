"""Formats sizes and durations for messages and tables."""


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
