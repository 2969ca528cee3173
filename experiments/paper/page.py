"""An HTML page with the verdicts, their plots and tables, and the command of every run."""

import pathlib
from collections.abc import Sequence

import matplotlib as mpl

from crossover_jax.trainer.files.csv_rows import Row
from crossover_jax.trainer.reporting import comparison, report_page
from experiments.paper import claims, plots, speed
from experiments.paper.studies import COLUMNS, STUDIES

METHOD = """<p>These are the claims of Yeo et al., arXiv:2012.15198. Differences are in points of the averaged model's
accuracy, paired over seeds, with 95 % intervals. The paper has one run for each point. A small model does not tell what
happens on ImageNet. experiments/paper/README.md has the method and its limits.</p>"""
REPEATING = """<p>Each command repeats its run in a clone. Another processor or number of cores may round differently,
which changes the result by some tenths of a point.</p>"""
# A report's tables hold numbers. Aligned as those, a verdict or a command would lie beyond the window's edge.
STYLE = """<style>table { margin-bottom: 12px; }
.text tr > :last-child { text-align: left; } .text:first-of-type td { white-space: normal; }</style>"""


def write_page(path: pathlib.Path, dataset: str, rows: Sequence[Row]) -> None:
    """The plots are also written beside it. Missing runs leave gaps."""
    sections = {
        "paper_batches": ("Large batches", plots.draw_learning_rates(rows), claims.batch_tables(rows)),
        "paper_workers": ("Number of workers", plots.draw_workers(rows), claims.worker_tables(rows)),
        "paper_speed": ("Speed against workers, from the stored benchmark", speed.draw(), [speed.table()]),
    }
    body = [STYLE, _text_table(claims.verdict_table(rows)), METHOD]
    for name, (title, figure, tables) in sections.items():
        with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": name}):
            figure.savefig(path.with_name(f"{name}.svg"), metadata={"Date": None})
        body += [f"<h2>{title}</h2>", comparison.as_html(figure, name), *map(_table, tables)]
    body += ["<h2>Runs</h2>", REPEATING, _text_table([[*COLUMNS[:-1], "command"], *map(_cells, rows)])]
    path.write_text(report_page.document(f"the paper's claims on {dataset}", body), encoding="utf-8")


def _cells(row: Row) -> list[str]:
    num_devices = STUDIES[row["study"]].num_cpu_devices
    environment = f"JAX_NUM_CPU_DEVICES={num_devices} " if num_devices > 1 else ""
    return [
        *(str(row[name]) or "diverged" for name in COLUMNS[:-1]),
        f"{environment}crossover-jax train {row['flags']}",
    ]


def _table(lines: claims.Table) -> str:
    return report_page.table(lines[0], lines[1:])


def _text_table(lines: claims.Table) -> str:
    return f'<div class="text">{_table(lines)}</div>'
