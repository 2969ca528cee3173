"""Renders reports as CSV, LaTeX, PDF or images. The suffix of the output file selects the format."""

import csv
import io
import os
import re
from collections.abc import Sequence

from matplotlib.figure import Figure

from crossover_jax.trainer.quoting import one_line
from crossover_jax.trainer.reporting import comparison

HTML, CSV, LATEX, PDF = ".html", ".csv", ".tex", ".pdf"
SUFFIXES = (HTML, PDF, ".svg", ".png", CSV, LATEX)
LATEX_CHARACTERS = {
    **{character: f"\\{character}" for character in "#$%&_{}"},
    **{character: f"${character}$" for character in "<>|"},
    # At the start of a row, LaTeX would read these as options of the preceding line break.
    **{character: f"{{{character}}}" for character in "[*"},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "±": r"$\pm$",
}


def choose_format(out: str) -> str:
    """Return the report format that a file name's suffix selects. Raises `ValueError`.

    >>> choose_format("fig.PDF"), choose_format("page.htm"), choose_format("page")
    ('.pdf', '.html', '.html')
    """
    suffix = os.path.splitext(out)[1].lower()
    if suffix not in (*SUFFIXES, ".htm", ""):
        raise ValueError(f"`--out` must end with one of {', '.join(SUFFIXES)}, which chooses the format, got {out}.")
    return suffix if suffix in SUFFIXES else HTML


def figure_files(name: str, figures: Sequence[Figure]) -> dict[str, bytes]:
    """Render figures to bytes by file name: one PDF with a page for each, or numbered images."""
    if not figures:
        raise ValueError(
            f"{name} needs an evaluation to draw, but there is none yet: --out=report.html shows the state."
        )
    if choose_format(name) == PDF:
        return {name: comparison.as_pdf(figures)}
    stem, suffix = os.path.splitext(name)
    names = [name, *(f"{stem}-{number}{suffix}" for number in range(2, len(figures) + 1))]
    return {each: comparison.as_image(figure, choose_format(name)) for each, figure in zip(names, figures, strict=True)}


def as_csv(rows: Sequence[Sequence[object]]) -> str:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(rows)
    return text.getvalue()


def as_latex(rows: Sequence[Sequence[str]], comments: Sequence[str] = ()) -> str:
    """Format rows as a LaTeX `tabular` for booktabs, with the first row as its header."""
    head, *body = (" & ".join(map(_escape_latex, row)) + r" \\" for row in rows)
    columns = "l" + "r" * (len(rows[0]) - 1)
    lines = [f"% {one_line(comment)}" for comment in (r"Needs \usepackage{booktabs}.", *comments)]
    lines += [rf"\begin{{tabular}}{{{columns}}}", r"\toprule", head, r"\midrule", *body, r"\bottomrule"]
    return "\n".join([*lines, r"\end{tabular}", ""])


def _escape_latex(text: str) -> str:
    r"""Escape text for LaTeX, and write a number's sign as a minus.

    >>> print(_escape_latex("-0.5 ± 0.1"), _escape_latex("d_psgd, 5 %"))
    $-$0.5 $\pm$ 0.1 d\_psgd, 5 \%
    """
    return re.sub(r"^-(?=\d)", "$-$", one_line(text).translate(str.maketrans(LATEX_CHARACTERS)))
