"""Two islands with non-IID photos and default flags, beside `train` on their pooled photos.

    python -m experiments.islands.non_iid --out runs/non_iid    # resumes where it ended

Each site has about 1,500 images of Fashion-MNIST, and 1,000 more are held out. With `cameras`, the second site's have
less contrast. With `classes`, each site has 98 % of five classes. `pretrained` is ResNet-18 on the two cameras.
"""

import argparse
import itertools
import pathlib
import statistics
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from PIL import Image

from benchmarks.tables import markdown_table
from crossover_jax.trainer import data
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.workdir import read_rows

NUM_TRAINED = 3000
NUM_HELD_OUT = 1000
CLASS_SHARE = 0.98
ARMS = ("pooled", "islands", "diloco")


class Case(NamedTuple):
    skew: str
    model: str
    image_size: int
    num_seeds: int


CASES = {
    "cameras": Case("cameras", "resnet8", 16, 3),
    "classes": Case("classes", "resnet8", 16, 3),
    "pretrained": Case("cameras", "timm/resnet18.a1_in1k", 32, 1),
}


def write_photos(folder: pathlib.Path, data_dir: str) -> None:
    """For each skew the folders a, b, pooled and val."""
    examples = data.load("fashion_mnist", "train", data_dir=data_dir).read(np.arange(NUM_TRAINED + NUM_HELD_OUT), None)
    rng = np.random.default_rng(0)
    unfinished = folder.with_suffix(".part")
    for number, (pixels, label) in enumerate(zip(examples["image"][..., 0], examples["label"], strict=True)):
        is_at_usual_site = rng.random() < CLASS_SHARE
        photos = {
            "cameras": ("b", pixels // 2 + 100) if number % 2 else ("a", pixels),
            "classes": ("a" if (label < 5) == is_at_usual_site else "b", pixels),
        }
        for skew, (site, photo) in photos.items():
            for split in (site, "pooled") if number < NUM_TRAINED else ("val",):
                path = unfinished / skew / split / f"class{label}" / f"{number}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                Image.fromarray(photo).save(path)
    unfinished.rename(folder)


def train(case: Case, arm: str, seed: int, photos: pathlib.Path, folder: pathlib.Path) -> dict[str, float]:
    """The held-out figures of the last model."""
    flags = [f"--model={case.model}", f"--config.model.options.image_size={case.image_size}", f"--config.seed={seed}"]
    flags.append(f"--eval_data={photos / 'val'}")
    commands = {"pooled": ["train"]}
    if arm != "pooled":
        flags += ["--algorithm=diloco"] if arm == "diloco" else []
        commands = {
            site: ["island", f"--name={site}", f"--roster={folder / 'roster'}", "--plain_text"] for site in "ab"
        }
    processes = []
    try:
        for site, command in commands.items():
            paths = [f"--data={photos / site}", f"--workdir={folder / site}"]
            words = [sys.executable, "-m", "crossover_jax", *command, *flags, *paths]
            processes.append(subprocess.Popen(words, stdout=subprocess.DEVNULL))
        if any(process.wait() for process in processes):
            sys.exit(f"error: a run has failed; its log is below {folder}")
    finally:
        for process in processes:
            process.terminate()
    row = read_rows(folder / next(iter(commands)), sys.maxsize)[-1]
    return {name: round(row[f"eval/mean/{name}"], 4) for name in ("accuracy", "loss")}


def table(rows: Sequence[csv_rows.Row]) -> str:
    def cell(name: str, arm: str) -> str:
        percents = [100 * row["accuracy"] for row in rows if (row["case"], row["arm"]) == (name, arm)]
        spread = f" ({min(percents):.1f} to {max(percents):.1f})" if len(percents) > 1 else ""
        return f"{statistics.mean(percents):.1f}{spread}" if percents else ""

    lines = [[case.skew, f"`{case.model}`", *(cell(name, arm) for arm in ARMS)] for name, case in CASES.items()]
    header = ["sites differ in", "model", "`train` on the pooled photos", "two islands", "with `diloco`"]
    return markdown_table(header, lines)


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of the photos, runs and non_iid.csv")
    parser.add_argument("--data-dir", default="data", help="where Fashion-MNIST is, or will be prepared")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    parser.add_argument("--seeds", type=int, default=3, help="at most so many")
    args = parser.parse_args(argv)
    photos = args.out / "photos"
    if not photos.exists():
        write_photos(photos, args.data_dir)
    results = args.out / "non_iid.csv"
    finished = {(row["case"], row["arm"], row["seed"]) for row in csv_rows.read(results)}
    for name, arm, seed in itertools.product(args.cases, args.arms, range(args.seeds)):
        case = CASES[name]
        if seed < case.num_seeds and (name, arm, seed) not in finished:
            figures = train(case, arm, seed, photos / case.skew, args.out / f"{name}-{arm}-{seed}")
            row = {"case": name, "arm": arm, "seed": seed} | figures
            csv_rows.append(results, [row], list(row))
            print(row, flush=True)
    print(table(csv_rows.read(results)))


if __name__ == "__main__":
    main(sys.argv[1:])
