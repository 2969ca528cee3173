"""Four hosts with limited links train `lm_1m` from scratch, while one after the other is killed and comes back.

    sudo python -m benchmarks.spot --peer=torchft/bin/python    # resumes after the last whole run

A run is ARM:WEATHER. Arms: diloco and gossip are `crossover-jax island` with TLS; torchft and torchft_streamed are its
DiLoCo, whose lighthouse is never killed; simulated is `crossover-jax train`. Weather: calm; kills; storm, which has
kills and one host at half speed. A timed wait fills each step up, because the hosts share this machine's cores.
"""

import argparse
import dataclasses
import os
import pathlib
import shutil
import subprocess
import sys
from collections.abc import Sequence

import numpy as np

from benchmarks.network import hosts
from benchmarks.spot import host, results
from benchmarks.spot.settings import HOSTS, Settings
from crossover_jax.islands.network.keys import make_keys
from crossover_jax.trainer.configs import lm_1m
from crossover_jax.trainer.data import text
from crossover_jax.trainer.files import csv_rows

RUNS = [
    *("simulated:calm", "diloco:calm", "diloco:kills", "torchft:calm"),
    *("diloco:storm", "gossip:storm", "torchft:storm", "torchft_streamed:storm"),
]
# One thread computes on each host, in XLA as in PyTorch.
ENV = {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1", "NPROC": "1", "OMP_NUM_THREADS": "1"}
ENV |= {"GLOO_SOCKET_IFNAME": "eth0", **hosts.ALLOCATOR}
DONE = "done"


def parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--workdir", type=pathlib.Path, default=pathlib.Path("runs/spot"))
    add("--runs", nargs="*", choices=RUNS, default=RUNS)
    add("--peer", type=os.path.abspath, default="", help="a Python with torchft")
    add("--steps", type=int, default=800)
    add("--rows", type=int, default=4, help="of 64 bytes, in a step of one host")
    add("--pace", type=float, default=0.3, help="seconds of a step")
    add("--kill_every", type=int, default=200, help="steps")
    add("--learning_rate", type=float, default=0.003, help="the peak, of AdamW")
    add("--seed", type=int, default=0)
    add("--rate", default="50mbit", help="of each host's link, each way")
    add("--round_trip", type=float, default=0.1, help="seconds, between any two hosts")
    args = parser.parse_args(argv)
    if any(run.startswith("torchft") for run in args.runs) and not os.path.isfile(args.peer):
        parser.error("--peer must be a Python with torchft: see benchmarks/spot/README.md.")
    args.workdir = args.workdir.resolve()
    return args


def prepare(workdir: pathlib.Path) -> None:
    """Keys for ours, and our training rows for the peer."""
    if not (workdir / "rows.npy").exists():
        make_keys(str(workdir / "keys"), list(host.NAMES))
        config = lm_1m.get_config().dataset
        inputs, labels = text.splits(config.data_dir, config.sequence)["train"]
        np.save(workdir / "rows.npy", np.concatenate([inputs, labels[:, -1:]], axis=1).astype(np.uint8))


def train(args: argparse.Namespace, arm: str, weather: str) -> None:
    folder = args.workdir / f"{arm}-{weather}"
    if (folder / DONE).exists():
        return
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    values = vars(args) | {"arm": arm, "weather": weather}
    settings = Settings(**{field.name: values[field.name] for field in dataclasses.fields(Settings)})
    settings.save(folder)
    env = ENV | {"CROSSOVER_JAX_CACHE": str(args.workdir / "cache")}
    print(f"training in {folder}", flush=True)
    if arm == "simulated":
        flags = [*host.config_flags(settings), *host.EXCHANGES["diloco"], "--config.eval_workers=False"]
        with open(folder / "log", "w") as log:
            words = [host.COMMAND, "train", *flags, "--config.simulate=yes", f"--workdir={folder}"]
            subprocess.run(words, env=os.environ | env, stdout=log, stderr=log, check=True)
    else:
        commands = [[sys.executable, "-m", host.__name__, str(folder), str(i)] for i in range(HOSTS)]
        timeout = 600 + 4 * args.steps * args.pace
        hosts.run(commands, rate=args.rate, round_trip=args.round_trip, env=env, timeout=timeout)
    (folder / DONE).touch()


def show(workdir: pathlib.Path) -> None:
    folders = [workdir / run.replace(":", "-") for run in RUNS]
    simulated, *others = ((folder, (folder / DONE).exists()) for folder in folders)
    if runs := [results.read(folder) for folder, is_done in others if is_done]:
        rows = results.rows(runs)
        (workdir / "spot.csv").unlink(missing_ok=True)
        csv_rows.append(workdir / "spot.csv", rows, list(rows[0]))
        print(results.table(runs))
    if in_storm := [run for run in runs if run.settings.weather == "storm"]:
        results.draw(in_storm, workdir / "spot.svg")
    if simulated[1]:
        print(f"held-out loss of the simulated run: {results.held_out_loss(simulated[0]):.5g}")


def main(argv: Sequence[str]) -> None:
    args = parse(argv)
    try:
        hosts.enter()
        args.workdir.mkdir(parents=True, exist_ok=True)
        prepare(args.workdir)
        for run in args.runs:
            train(args, *run.split(":"))
    except (hosts.Missing, RuntimeError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error} The logs are in {args.workdir}.")
    show(args.workdir)


if __name__ == "__main__":
    main(sys.argv[1:])
