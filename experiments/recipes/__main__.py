"""The command with no flags for tuning, beside its peers. transformers and peft score all exported models.

    python -m experiments.recipes --out runs/recipes --dolly databricks-dolly-15k.jsonl --photos hymenoptera_data

    fact          SmolLM2 learns a made-up fact, and is asked a new question
    instructions  LoRA on short instructions of Dolly, beside TRL
    photos        ResNet-18 on PHOTOS/train, beside PyTorch's tutorial and a linear probe; scored on PHOTOS/val
    workers       full fine-tuning on four simulated workers with a slow link, beside AllReduce and one final average

Only what has no row in OUT/recipes.csv is run, and our runs resume from their checkpoints.
"""

import argparse
import json
import os
import pathlib
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from benchmarks.tables import markdown_table
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.workdir import read_rows
from experiments.recipes import inputs

LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RESNET = "microsoft/resnet-18"
OURS = (sys.executable, "-m", "crossover_jax")
IN_TORCH = str(pathlib.Path(__file__).with_name("in_torch.py"))
COLUMNS = ("work", "arm", "score", "steps", "processor_seconds")
UNSEEN_FERRY = 777
Words = Sequence[object]


class Run(NamedTuple):
    """Either `command` trains, or else `peer`."""

    work: str
    arm: str
    score: Words  # a function of in_torch.py, and its arguments after the model
    command: Words = ()  # of crossover-jax
    peer: Words = ()  # a function of in_torch.py, and its arguments before the folder that it writes


def fact_runs(args: argparse.Namespace) -> Iterator[Run]:
    score = ["reply", inputs.QUESTION.format(UNSEEN_FERRY)]
    for count, arm, command in [
        (50, "LoRA", ["train", "--lora=16"]),
        (400, "LoRA", ["train", "--lora=16"]),
        (50, "LoRA, two processes", ["launch", "--processes=2", "--", "--lora=16"]),
        (50, "all weights", ["train"]),
    ]:
        chats = inputs.write_chats(args.out / f"fact{count}.jsonl", inputs.fact_chats(count))
        yield Run(f"a fact in {count} chats", arm, score, [*command, f"--model={LANGUAGE_MODEL}", f"--data={chats}"])


def instruction_runs(args: argparse.Namespace) -> Iterator[Run]:
    for count in (200, 1000):
        chats, score = _instructions(args, count)
        command = ["train", f"--model={LANGUAGE_MODEL}", f"--data={chats}", "--lora=16"]
        yield Run(f"{count} instructions", "ours", score, command)
        yield Run(f"{count} instructions", "TRL", score, peer=["trl", LANGUAGE_MODEL, chats])


def photo_runs(args: argparse.Namespace) -> Iterator[Run]:
    photos = args.photos / "train"
    work = f"photos of {args.image_size} pixels"
    score = ["accuracy", args.photos / "val", args.image_size]
    size = f"--config.model.options.image_size={args.image_size}"
    yield Run(work, "ours", score, ["train", f"--model={RESNET}", f"--data={photos}", size])
    yield Run(work, "tutorial", score, peer=["tutorial", RESNET, photos, args.image_size])
    yield Run(work, "linear probe", score, peer=["linear_probe", RESNET, photos, args.image_size])


def worker_runs(args: argparse.Namespace) -> Iterator[Run]:
    chats, score = _instructions(args, 360)
    command = ["train", f"--model={LANGUAGE_MODEL}", f"--data={chats}", "--config.num_workers=4"]
    # Half the tokens for as many steps; the longest chats are left out.
    command += ["--config.dataset.sequence=64", "--config.dataset.accept=skipped"]
    # With gossip a step takes 18 GiB, and a save beside it would take 9 more. So only the last step is saved.
    command += ["--config.eval_every=1", "--config.checkpoint.minutes=600"]
    for flag in ("--link=100mbit", "--algorithm=allreduce", "--algorithm=alone"):
        yield Run("all weights on four workers", flag, score, [*command, flag])


def _instructions(args: argparse.Namespace, count: int) -> tuple[pathlib.Path, Words]:
    trained, scored = inputs.instructions(args.dolly, count)
    score = ["answer_loss", inputs.write_chats(args.out / "scored.jsonl", scored)]
    return inputs.write_chats(args.out / f"instructions{count}.jsonl", trained), score


PARTS = {"fact": fact_runs, "instructions": instruction_runs, "photos": photo_runs, "workers": worker_runs}
INPUT_FLAGS = {"instructions": "dolly", "photos": "photos", "workers": "dolly"}


def measure(run: Run, out: pathlib.Path, torch_python: str) -> csv_rows.Row:
    folder = out / "".join(letter if letter.isalnum() else "-" for letter in f"{run.work} {run.arm}")
    model = folder / "model"
    shutil.rmtree(model, ignore_errors=True)  # an interrupted export
    row: csv_rows.Row = {"work": run.work, "arm": run.arm}
    if run.peer:
        row["processor_seconds"] = _processor_seconds([torch_python, IN_TORCH, *run.peer, model])
    else:
        is_resumed = (folder / "run").exists()
        seconds = _processor_seconds([*OURS, *run.command, f"--workdir={folder / 'run'}"])
        row["processor_seconds"] = "" if is_resumed else seconds
        row["steps"] = read_rows(folder / "run", sys.maxsize)[-1]["step"]
        subprocess.run([*OURS, "export", folder / "run", model], check=True)
    function, *arguments = map(str, run.score)
    output = subprocess.check_output([torch_python, IN_TORCH, function, model, *arguments], text=True)
    return row | {"score": json.loads(output.splitlines()[-1])}


def _processor_seconds(command: Words) -> int:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([str(word) for word in command], check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of the runs and of recipes.csv")
    parser.add_argument("--dolly", type=pathlib.Path, help="databricks-dolly-15k.jsonl")
    parser.add_argument("--photos", type=pathlib.Path, help="a folder with train/CLASS and val/CLASS")
    parser.add_argument("--image-size", type=int, default=128, help="of ours and of the peers")
    parser.add_argument("--torch-python", default=".venv/oracles/bin/python", help="as `make oracles` installs it")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--arms", nargs="+", help="only those with these names")
    args = parser.parse_args(argv)
    if not os.path.exists(args.torch_python):
        parser.error(f"--torch-python must exist, got {args.torch_python}: run `make oracles`.")
    for part in args.parts:
        if part in INPUT_FLAGS and getattr(args, INPUT_FLAGS[part]) is None:
            parser.error(f"--{INPUT_FLAGS[part]} must be given for the part {part}: give it, or name other --parts.")
    args.out.mkdir(parents=True, exist_ok=True)
    results = args.out / "recipes.csv"
    for run in [run for part in args.parts for run in PARTS[part](args)]:
        finished = {(row["work"], row["arm"]) for row in csv_rows.read(results)}
        if (run.work, run.arm) not in finished and run.arm in (args.arms or [run.arm]):
            csv_rows.append(results, [measure(run, args.out, args.torch_python)], COLUMNS)
    print(markdown_table(COLUMNS, [[str(row[name]) for name in COLUMNS] for row in csv_rows.read(results)]))


if __name__ == "__main__":
    main(sys.argv[1:])
