"""Repeat the paper's experiments on a ResNet, and draw them beside the paper's on one page.

Only runs without a row in --results are trained, so the same command resumes.
"""

import argparse
import os
import sys
from collections.abc import Sequence

import filelock

from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.sweep.slots import slots_of_machine
from experiments.paper import arms, page, tables, training
from experiments.studies.study import RESULTS, missing_runs


def main(argv: Sequence[str]) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser("python -m experiments.paper", description=__doc__)
    parser.add_argument("--dataset", choices=arms.PROBLEMS, default="fashion_mnist")
    parser.add_argument("--data_dir", "--data-dir", default="data", help="where the data set is prepared")
    parser.add_argument("--quick", action="store_true", help="fewer arms, two epochs, one seed and no tuning")
    parser.add_argument("--draw", action="store_true", help="draw the rows that exist, and train nothing")
    parser.add_argument("--seeds", type=_positive, help="of the final runs of the paper's arms; default: 3")
    parser.add_argument("--jobs", type=_positive, help="most runs at a time; default: one for each core or GPU")
    parser.add_argument("--out", help="folder of the page and the runs; default: runs/paper/DATASET[-quick]")
    parser.add_argument("--results", help="CSV; default: experiments/results/resnet_DATASET.csv, with --quick in --out")
    args = parser.parse_args(argv)
    try:
        _train_and_draw(args)
    except KeyboardInterrupt:
        print("interrupted; the same command goes on", file=sys.stderr)
        return 130
    except filelock.Timeout as error:
        print(f"error: this study is running already, and holds {error.lock_file}: --draw shows it.", file=sys.stderr)
        return 1
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


def _train_and_draw(args: argparse.Namespace) -> None:
    problem = arms.PROBLEMS[args.dataset]
    out = local_path("--out", args.out or f"runs/paper/{args.dataset}{'-quick' if args.quick else ''}").absolute()
    results = RESULTS / f"resnet_{args.dataset}.csv"
    if args.quick:
        problem = arms.quick(problem)
        results = out / "results.csv"
    results = local_path("--results", args.results or results)
    problem = problem._replace(seeds=args.seeds or problem.seeds)
    study = arms.make_study(problem)
    out.mkdir(parents=True, exist_ok=True)
    if not args.draw and missing_runs(study, training.stored_rows(problem, study, results)):
        slots = slots_of_machine(args.jobs)
        data_dir = args.data_dir if "://" in args.data_dir else os.path.abspath(os.path.expanduser(args.data_dir))
        with filelock.FileLock(out / ".lock", timeout=0):
            print(f"training {len(study.arms)} arms in {out}, {len(slots)} at a time; rows go to {results}", flush=True)
            training.train_missing(problem, study, slots, results=results, folder=out / "runs", data_dir=data_dir)
    rows = training.stored_rows(problem, study, results)
    (out / "index.html").write_text(page.page_of(problem, rows), encoding="utf-8")
    for claim, of_workers, of_mean in tables.verdicts(problem, rows)[1:]:
        print(f"{claim:50} workers {of_workers:32} averaged model {of_mean}")
    print(f"the page is {out / 'index.html'}")


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be an integer of at least 1, got {text!r}")
    return int(text)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
