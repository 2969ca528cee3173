"""Size limits that protect the readers of users' files. docs/limits.md lists them."""

MAX_ROW = 2**25  # characters in one row of JSON, CSV or Parquet; ten times "War and Peace"
# A part of a file that is unpacked in memory is refused if it exceeds both of these.
MAX_UNPACKED = 2**28  # bytes
MAX_EXPANSION = 100  # times its packed size; text has 3 to 5, and the XML of a workbook 10 to 20
# A spreadsheet is refused if it exceeds both of these. In memory it fills the rectangle from A1 to its farthest cells.
MAX_SHEET_CELLS = 2**24
MAX_SHEET_SPARSITY = 10  # cells for each filled one
MAX_PIXELS = 250_000_000  # the largest sensors of cameras and phones have 200 million
# Distinct paths to one folder. A symlink to its own parent gives 41, after which Linux stops following it.
MAX_PATHS = 64
MAX_DEPTH = 100  # nesting depth of folders, and of the values in a config
MAX_RENDER_SECONDS = 5  # of processor time, for one chat; a thousand messages take a hundredth of a second
MAX_RENDERED = 2**26  # characters that a template makes of one chat
# Messages in a chat whose turn boundaries can be found only by rendering the whole chat again for each turn.
MAX_ENTANGLED_MESSAGES = 2048
MAX_LAYERS = 1024  # Llama 3.1 405B has 126
MAX_WIDTH = 2**22  # of any axis of a weight; Gemma 3 has a vocabulary of 2**18
MAX_CONFIG_BYTES = 2**22
MAX_CONFIG_VALUES = 2**18  # with YAML's aliases written out


class OverBudget(ValueError):
    """A chat template exceeds a limit. Unlike after other template errors, do not retry with other messages."""


def expands_too_far(unpacked: float, expansion: float) -> str:
    """Return an error text if decompression exceeds the limits on both size and ratio, or else ""."""
    if unpacked <= MAX_UNPACKED or expansion <= MAX_EXPANSION:
        return ""
    return (
        f"must unpack to at most {MAX_UNPACKED:,} bytes or {MAX_EXPANSION} times its size, got {unpacked:,.0f} bytes "
        f"and {expansion:,.0f} times"
    )
