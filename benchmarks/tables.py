"""Tables as the pages have them."""

from collections.abc import Sequence


def markdown_table(header: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    rows = (header, ["---"] * len(header), *lines) if lines else ()
    return "\n".join("".join(f"| {cell} " if cell else "| " for cell in row) + "|" for row in rows)
