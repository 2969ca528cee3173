"""Four hosts with slow links fine-tune a language model by LoRA, each on a text of its own. Nothing is simulated.

    sudo python -m benchmarks.headline --texts a.txt b.txt c.txt d.txt    # resumes after the last whole arm
    python -m benchmarks.headline --redraw=runs/headline/headline.csv     # the table and the picture

    ddp         PyTorch's DistributedDataParallel with peft, on Gloo
    mesh        `crossover-jax train --link=auto` in four processes
    islands     `crossover-jax island` with TLS, in int4
    powersgd    DDP with its PowerSGD hook
    alone       `crossover-jax train` without an exchange: the export is the one average

Ours are the installed commands, with their evaluations and checkpoints. The arms of a seed have the same first adapter,
rows, schedule and precision. The clock runs from the start of the training loop until the last checkpoint is written:
it includes a mesh's first checkpoint, and what an island compiles in its first step. Bytes are the kernel's count at
the interfaces, with set-up. transformers and peft compute the loss of every exported adapter.
Each arm and seed has its own folder and result, so `--arms` and `--seeds` may name any part.
"""

import argparse
import dataclasses
import itertools
import json
import os
import pathlib
import sys
from collections.abc import Sequence

from benchmarks.headline import arms, inputs, picture, results
from benchmarks.headline.settings import HOSTS, Settings
from benchmarks.network import hosts
from crossover_jax.trainer.configs import finetune
from crossover_jax.trainer.files import csv_rows

CSV = "headline.csv"
RESULT = "result.json"  # in the folder of an arm that has ended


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
    add("--seeds", nargs="+", type=int, default=[0, 1, 2])
    add("--rate", default="20mbit", help="of each host's link, each way")
    add("--round_trip", type=float, default=0.1, help="seconds, between any two hosts")
    add("--held_out_rows", type=int, default=4, help="of each text")
    add("--power_rank", type=int, default=2, help="of PowerSGD")
    add("--peer", default=".venv/oracles/bin/python", help="a Python with transformers and peft")
    add("--redraw", type=pathlib.Path, metavar="CSV", help="run nothing; draw the picture beside this file")
    args = parser.parse_args(argv)
    if args.redraw is not None:
        return args
    if args.texts is None or len({pathlib.Path(text).stem for text in args.texts}) < HOSTS:
        parser.error(f"--texts must be {HOSTS} files with different names, got {args.texts}.")
    if not pathlib.Path(arms.COMMAND).is_file():
        parser.error(f"{arms.COMMAND} must be installed: run `pip install '.[huggingface,islands]'`.")
    if not pathlib.Path(args.peer).is_file():
        parser.error(f"--peer must be a Python with transformers and peft, got {args.peer}: run `make oracles`.")
    args.workdir = args.workdir.resolve()
    return args


def settings_of(args: argparse.Namespace, seed: int) -> Settings:
    values = vars(args) | {"seed": seed, "workdir": args.workdir / f"seed{seed}"}
    return Settings(**{field.name: values[field.name] for field in dataclasses.fields(Settings)})


def run_arm(arm: str, settings: Settings, peer: str) -> bool:
    """Train, and store the result. Returns whether that has succeeded."""
    print(f"{arm}: training in {settings.workdir / arm}", flush=True)
    try:
        figures = arms.run(arm, settings, peer)
    except RuntimeError as error:
        print(f"{arm}: {error}", file=sys.stderr, flush=True)
        return False
    row = {name: getattr(settings, name) for name in ("model", "rate", "round_trip", "steps", "seed")}
    (settings.workdir / arm / RESULT).write_text(json.dumps(row | {"arm": arm} | figures))
    return True


def show(path: pathlib.Path) -> None:
    rows = csv_rows.read(path)
    if not rows:
        raise ValueError(f"{path} must have the results of an arm, and has none.")
    picture.draw(rows, path)
    print(f"\n{results.table(rows)}\n\nThe picture is {path.with_suffix('.svg')}, and {path.with_suffix('.png')}.")


def measure(args: argparse.Namespace) -> None:
    os.environ.update(hosts.ALLOCATOR, CROSSOVER_JAX_CACHE=str(args.workdir / "cache"))
    for folder in args.workdir.glob("seed*"):  # all seeds of a table must have the same settings
        settings_of(args, int(folder.name.removeprefix("seed"))).save()
    all_settings = [settings_of(args, seed) for seed in args.seeds]
    for settings in all_settings:
        settings.workdir.mkdir(parents=True, exist_ok=True)
        settings.save()
        inputs.prepare(settings)
    hosts.enter()
    failed = []
    for settings, arm in itertools.product(all_settings, args.arms):
        if not (settings.workdir / arm / RESULT).exists() and not run_arm(arm, settings, args.peer):
            failed.append(f"{arm} of seed {settings.seed}")
    if rows := [json.loads(path.read_text()) for path in sorted(args.workdir.glob(f"seed*/*/{RESULT}"))]:
        (args.workdir / CSV).unlink(missing_ok=True)
        csv_rows.append(args.workdir / CSV, rows, list(rows[0]))
        show(args.workdir / CSV)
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
