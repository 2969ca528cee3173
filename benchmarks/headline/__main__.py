"""Four hosts with slow links fine-tune a language model by LoRA, each on a text of its own. Nothing is simulated.

    sudo python -m benchmarks.headline --texts a.txt b.txt c.txt d.txt    # resumes after the last whole arm
    python -m benchmarks.headline --redraw=runs/headline/headline.csv     # the table and the picture

    islands     `crossover-jax island` with TLS; one island is killed and started again
    alone       `crossover-jax train` without an exchange, and one average at the end: the time of compute alone
    ddp         PyTorch's DistributedDataParallel with peft, on Gloo
    powersgd    the same with its PowerSGD hook
    mesh        `crossover-jax train` in four processes

All begin with the same adapter and have the same rows, schedule and precision. The clock starts when all hosts have
loaded, compiled and met; all that the killed island does to come back is on it. Hosts save their adapters at a few
points, and the mean of these is evaluated after the arm has ended. Bytes are the kernel's count at the interfaces.
"""

import argparse
import dataclasses
import functools
import os
import pathlib
import shlex
import sys
import time
from collections.abc import Sequence

from benchmarks.headline import arms, curves, inputs, picture, results
from benchmarks.headline.evaluation import Evaluator
from benchmarks.headline.settings import HOSTS, Settings
from benchmarks.network import hosts
from benchmarks.network.race import ALLOCATOR
from crossover_jax.trainer.configs import finetune
from crossover_jax.trainer.files import csv_rows

CSV = "headline.csv"
TRAINED = "trained"  # file in an arm's folder: only its evaluation is left


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--texts", nargs=HOSTS, type=os.path.abspath, metavar="TEXT", help="a file of plain text for each host")
    add("--workdir", type=pathlib.Path, default=pathlib.Path("runs/headline"))
    add("--arms", nargs="+", choices=results.LABELS, default=list(results.LABELS))
    add("--steps", type=int, default=40, help="of each host, with one row each")
    add("--model", default=finetune.get_config().model.name)
    add("--sequence", type=int, default=256, help="tokens in a row")
    add("--learning_rate", type=float, default=1e-3, help="the peak")
    add("--optimizer", choices=("adamw", "gossip_adamw"), default="gossip_adamw", help="of all arms but DDP's")
    add("--rate", default="20mbit", help="of each host's link, each way")
    add("--points", type=int, default=5, help="of a curve, after its first")
    add("--held_out_rows", type=int, default=4, help="of each text")
    add("--power_rank", type=int, default=2, help="of PowerSGD")
    add("--kill_at", type=float, default=0.2, help="the fraction of the run at which an island is killed")
    add("--island_flags", type=shlex.split, default=[], help="more flags for `crossover-jax island`")
    add("--mesh_flags", type=shlex.split, default=[], help="more flags for `crossover-jax train` in the arm mesh")
    add("--peer", default=".venv/oracles/bin/python", help="a Python with transformers and peft")
    add("--redraw", type=pathlib.Path, metavar="CSV", help="run nothing; draw the picture beside this file")
    args = parser.parse_args(argv)
    if args.redraw is not None:
        return args
    if args.texts is None or len({pathlib.Path(text).stem for text in args.texts}) < HOSTS:
        parser.error(f"--texts must be {HOSTS} files with different names, got {args.texts}.")
    if not 1 <= args.points <= args.steps:
        parser.error(f"--points must be from 1 to the {args.steps} steps, got {args.points}.")
    if not 0 < args.kill_at < 1:
        parser.error(f"--kill_at must be between 0 and 1, got {args.kill_at}.")
    if set(args.arms) & set(arms.IN_TORCH) and not pathlib.Path(args.peer).is_file():
        parser.error(f"--peer must be a Python with transformers and peft, got {args.peer}: run `make oracles`.")
    args.workdir = args.workdir.resolve()
    return args


def run_arms(settings: Settings, names: Sequence[str], args: argparse.Namespace) -> list[str]:
    """Train and evaluate, and append to the CSV file. Returns the arms that have failed; the others go on."""
    flags = {"islands": args.island_flags, "mesh": args.mesh_flags}
    evaluator = functools.cache(lambda: Evaluator(settings))
    failed = []
    for arm in names:
        began = time.monotonic()
        stolen = hosts.stolen_seconds()
        marker = settings.workdir / arm / TRAINED
        if not marker.exists():
            print(f"{arm}: training in {marker.parent}", flush=True)
            try:
                arms.run(arm, settings, args.peer, flags.get(arm, []))
            except RuntimeError as error:
                print(f"{arm}: {error}", file=sys.stderr, flush=True)
                failed.append(arm)
                continue
            marker.touch()
        trained = time.monotonic()
        stolen = hosts.stolen_seconds() - stolen
        rows = curves.rows_of(arm, settings, evaluator())
        csv_rows.append(settings.workdir / CSV, rows, list(rows[0]))
        print(
            f"{arm}: {trained - began:.0f} s with start-up, of which the hypervisor took {stolen:.0f} s; "
            f"{time.monotonic() - trained:.0f} s to evaluate",
            flush=True,
        )
    return failed


def show(path: pathlib.Path) -> None:
    rows = csv_rows.read(path)
    if not rows:
        raise ValueError(f"{path} must have the results of an arm, and has none.")
    picture.draw(rows, path)
    print(f"\n{results.table(rows)}\n\nThe picture is {path.with_suffix('.svg')}, and {path.with_suffix('.png')}.")


def measure(args: argparse.Namespace) -> None:
    settings = Settings(**{field.name: getattr(args, field.name) for field in dataclasses.fields(Settings)})
    settings.workdir.mkdir(parents=True, exist_ok=True)
    settings.save()
    os.environ.update(ALLOCATOR, CROSSOVER_JAX_CACHE=str(settings.workdir / "cache"))
    finished = {row["arm"] for row in csv_rows.read(settings.workdir / CSV)}
    left = [arm for arm in dict.fromkeys(args.arms) if arm not in finished]
    failed = []
    if left:
        inputs.prepare(settings)
        hosts.enter()
        failed = run_arms(settings, left, args)
    if finished or failed != left:
        show(settings.workdir / CSV)
    if failed:
        sys.exit(f"error: {', '.join(failed)} failed; the same command tries again.")


def main(argv: Sequence[str]) -> None:
    args = parse(argv)
    try:
        if args.redraw is None:
            measure(args)
        else:
            show(args.redraw)
    except (ValueError, OSError, hosts.Missing) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
