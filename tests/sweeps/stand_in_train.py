"""Stands in for `crossover-jax train` and writes a run's files at once, with scores that tests can compute."""

import json
import os
import pathlib
import signal
import sys
import types

COMMAND = (sys.executable, "-S", __file__)
PROGRAM = types.SimpleNamespace(module=__name__, arguments=[], preloaded=[])  # a `Program` would import JAX
COSTS = {"allreduce": 0, "crossover": 1, "crossover_paper": 1, "sgp": 3}  # points of accuracy for each worker


def main():
    keys = dict(word.removeprefix("--").removeprefix("config.").split("=", 1) for word in sys.argv[1:])
    workdir = pathlib.Path(keys["workdir"])
    with open(workdir.parent / "starts", "a") as file:
        print(json.dumps(keys | {"gpu": os.environ.get("CUDA_VISIBLE_DEVICES")}), file=file)
    algorithm, rate = keys.get("algorithm", "crossover"), float(keys.get("schedule.learning_rate", 1))
    if os.environ.get("FAILING") == algorithm:
        sys.exit("error: the disk is full")
    if os.environ.get("KILLED") == algorithm:
        os.kill(os.getpid(), signal.SIGKILL)
    print(f"WARNING: seed {keys['seed']} is only a stand-in")
    status = {"step": 2, "num_steps": 2, "outcome": "finished", "best": "accuracy"}
    if rate > 2 or os.environ.get("DIVERGING") == f"{algorithm} {keys['seed']}":
        (workdir / "status.json").write_text(json.dumps(status | {"outcome": "diverged"}))
        sys.exit("error: loss is nan")
    seed = int(keys["seed"]) % 10
    accuracy = (80 + rate - COSTS[algorithm] * int(keys.get("num_workers", seed**2 + 1)) + seed) / 100
    with open(workdir / "metrics.jsonl", "w") as file:
        for step in (1, 2):
            row = {"step": step, "wire_bytes_per_step": 1e6, "eval/mean/loss": 1 - accuracy}
            row |= {"eval/mean/accuracy": accuracy * step / 2, "eval/workers/accuracy": accuracy / 2}
            print(json.dumps(row), file=file)
    (workdir / "status.json").write_text(json.dumps(status))


if __name__ == "__main__":
    main()
