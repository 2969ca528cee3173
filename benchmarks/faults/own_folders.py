"""Trials of four hosts that share no folder, each in its own network namespace. They need root.

python -m benchmarks.faults.own_folders kills --kills 30     # a killed run ends with the bits of an undisturbed one
python -m benchmarks.faults.own_folders losses               # the loss after a host was replaced or left out
python -m benchmarks.faults.own_folders bytes                # what a save and a replacement send
"""

import argparse
import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence

import numpy as np

from benchmarks.faults import links
from benchmarks.faults.machines import Ending, Fault, Machines
from benchmarks.network import hosts
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.files.workdir import all_rows

FOUR = range(4)
FLAGS = ("--task=task.py:make_task", "--batch_size=48", "--lr=0.01", "--config.model.options.width=256")
STEPS_PER_KILL = 4  # at most


def try_kills(folder: pathlib.Path, holders: Sequence[int], flags: list[str], args: argparse.Namespace) -> bool:
    """Kill one run at seeded moments, and compare its checksums and metrics with those of a run in a shared folder."""
    num_steps, rng = STEPS_PER_KILL * (args.kills + 1), np.random.default_rng(args.seed)
    flags = [f"--steps={num_steps}", "--config.eval_every=0.2", "--config.log_every=5", *flags]
    killed, whole = Machines(folder / "killed", holders), folder / "shared"
    _finish(Machines(folder / "whole", holders).train(FOUR, [*flags, f"--workdir={whole}"]))
    is_right = True
    for number in range(args.kills):
        common = _newest_common_step(killed)
        moment = rng.choice(["set-up", "training", "save"], p=[0.2, 0.2, 0.6])
        step = common + int(rng.integers(1, 3))
        fault = {
            "set-up": Fault("kill", 0, rng.uniform(0, 4)),
            "training": Fault("kill", step),
            "save": Fault("kill in save", step, 10 ** rng.uniform(-2.5, 0.5)),
        }[str(moment)]
        victim = int(rng.integers(4))
        ending = killed.train(
            FOUR, [*flags, "--config.checkpoint.every=2"], {victim: fault}, grace=rng.choice([0.0, 2.0])
        )
        resumed = re.search(r"after step (\d+)", ending.outputs[0])
        is_right &= ending.codes[victim] == -9 and (resumed is None or int(resumed[1]) == common)
        unfinished = sum(any(killed.workdir(i).glob("checkpoints/*-tmp")) for i in FOUR)
        newest = [max(killed.steps(i), default=None) for i in FOUR]
        print(f"{number + 1}: host {victim} in {moment}; newest steps {newest}, {unfinished} unfinished", flush=True)
    _finish(killed.train(FOUR, [*flags, "--config.checkpoint.every=1000"]))
    expected = checkpoints.read_metadata(whole, num_steps)["leaves"]
    for i in FOUR:
        is_right &= checkpoints.read_metadata(killed.workdir(i), num_steps)["leaves"] == expected
        is_right &= _read_untimed_rows(killed.workdir(i)) == _read_untimed_rows(whole)
    print(f"after {args.kills} kills, checksums and metrics {'equal' if is_right else 'DIFFER from'} the undisturbed")
    return is_right


def try_losses(folder: pathlib.Path, holders: Sequence[int], flags: list[str], _: argparse.Namespace) -> bool:
    """Delete a host's folder in the middle of a run, go on with a new host or without, and compare the final losses."""
    flags = ["--steps=120", "--config.checkpoint.every=60", "--config.eval_every=100", *flags]
    stopped = Machines(folder / "stopped", holders)
    stopped.train(FOUR, flags, {1: Fault("kill", 119)})
    losses = {}
    for name, lost in {"undisturbed": None, "host 0 replaced": 0, "host 2 replaced": 2, "three hosts": 0}.items():
        machines = Machines(folder / name, holders)
        if lost is not None:
            shutil.copytree(stopped.folder, machines.folder)
            shutil.rmtree(machines.workdir(lost).parent)
        if name == "three hosts":
            ending = machines.train(FOUR[1:], [*flags, "--resume_workers=overlap"])
        else:
            ending = machines.train(FOUR, flags)
        _finish(ending)
        assert lost is None or "after step 60" in ending.outputs[0], ending.outputs[0]
        losses[name] = list(all_rows(machines.workdir(1)))[-1]["eval/mean/loss"]
        print(f"{name}: {losses[name]:.5f}, {losses[name] / losses['undisturbed'] - 1:+.2%}", flush=True)
    return all(abs(loss / losses["undisturbed"] - 1) < 0.01 for loss in losses.values())


def try_bytes(folder: pathlib.Path, holders: Sequence[int], flags: list[str], _: argparse.Namespace) -> bool:
    """Count the bytes on the links of runs that differ only in their saves, or in one empty folder."""
    width, num_steps = 2**15, 11
    flags = [*flags, f"--steps={num_steps}", f"--config.model.options.width={width}"]

    def count(machines: Machines, *more: str) -> int:
        before = _count_sent_bytes()
        _finish(machines.train(FOUR, [*flags, *more]))
        return _count_sent_bytes() - before

    rare, often = Machines(folder / "rare", holders), Machines(folder / "often", holders)
    without_saves = count(rare, "--config.checkpoint.every=1000")
    save = (count(often, "--config.checkpoint.every=1") - without_saves) / (num_steps - 1) / len(FOUR)
    for i in FOUR:  # as if the run had stopped before its last step
        shutil.rmtree(often.workdir(i) / f"checkpoints/{num_steps}")
    replaced = Machines(folder / "replaced", holders)
    shutil.copytree(often.folder, replaced.folder)
    shutil.rmtree(replaced.workdir(2).parent)
    replacement = count(replaced, "--config.checkpoint.every=1") - count(often, "--config.checkpoint.every=1")
    model, state = 4 * 40 * width, list(all_rows(rare.workdir(0)))[-1]["checkpoint_bytes"]
    print(f"a save sends {save:,.0f} bytes per host, {save / model:.2%} of a model of {model:,}")
    print(f"a replacement sends {replacement:,} bytes, {replacement / state:.2f} times a worker's state of {state:,}")
    return save < 0.01 * model and replacement < 1.1 * state


def _finish(ending: Ending) -> None:
    if any(ending.codes):
        raise RuntimeError(f"the run has ended with {ending.codes}:\n" + "\n".join(ending.outputs))


def _newest_common_step(machines: Machines) -> int:
    return max(set.intersection(*(set(machines.steps(i)) for i in FOUR)), default=0)


def _read_untimed_rows(workdir: pathlib.Path) -> list[dict[str, float]]:
    return [{key: value for key, value in row.items() if "second" not in key} for row in all_rows(workdir)]


def _count_sent_bytes() -> int:
    """Return the bytes of all frames that the bridge has received from the hosts, by the kernel's count."""
    shown = json.loads(subprocess.run(["ip", "-s", "-j", "link"], capture_output=True, check=True).stdout)
    return sum(link["stats64"]["rx"]["bytes"] for link in shown if link["ifname"].startswith("port"))


TRIALS = {"kills": try_kills, "losses": try_losses, "bytes": try_bytes}


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trial", choices=TRIALS)
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--flags", default="", help="further flags of `train`, as one word")
    args = parser.parse_args(argv)
    try:
        hosts.enter()
    except hosts.Missing as error:
        sys.exit(f"error: {error}")
    with tempfile.TemporaryDirectory() as folder, links.linked(list("abcd"), "1gbit") as network:
        sys.exit(not TRIALS[args.trial](pathlib.Path(folder), network.holders, [*FLAGS, *args.flags.split()], args))


if __name__ == "__main__":
    main()
