"""Draw the studies of language models from `results/*.csv`, and print their numbers.

    python -m experiments.figures --results experiments/results --out figures

The plot shows bits per byte against bytes sent per token. `make paper` draws the counterparts of the paper's figures.
"""

import argparse
import pathlib
import sys
from collections.abc import Mapping, Sequence

if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[1])

from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.reporting.intervals import interval, paired
from experiments.frontier import bytes_per_token, draw_frontier, final_bits
from experiments.studies import lm_frontier, lm_others
from experiments.studies.study import RESULTS

FRONTIER = {"lm_frontier": lm_frontier, "lm_others": lm_others}  # both in one picture
BASELINE = "allreduce"


def main(argv: Sequence[str]) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", default=RESULTS)
    parser.add_argument("--out", required=True, help="folder for the PNG")
    args = parser.parse_args(argv)
    try:
        results, out = local_path("--results", args.results), local_path("--out", args.out)
        out.mkdir(parents=True, exist_ok=True)
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    bits, sent = {}, {}
    for name, study in FRONTIER.items():
        rows = csv_rows.read(results / f"{name}.csv")
        sent |= bytes_per_token(rows, study.get_study())
        bits |= {arm: of_seeds for arm, of_seeds in final_bits(rows).items() if arm in sent}
    if not bits:
        print(f"no results of {' or '.join(FRONTIER)} in {results}")
        return 0
    draw_frontier(bits, sent).savefig(out / "frontier.png", dpi=110)
    print(f"frontier, bits per byte: {out / 'frontier.png'}\n{table(bits)}")
    return 0


def table(bits: Mapping[str, Mapping[int, float]]) -> str:
    """One line per arm: its bits per byte, and the paired difference to AllReduce."""
    lines = []
    for arm, of_seeds in bits.items():
        score = interval(list(of_seeds.values()))
        line = f"  {arm:28} {score.mean:6.4f} ± {score.half:.4f}  {len(of_seeds):2} seeds"
        if BASELINE in bits and arm != BASELINE:
            line += f"   to {BASELINE}: {paired(of_seeds, bits[BASELINE]):.4f}"
        lines.append(line)
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
