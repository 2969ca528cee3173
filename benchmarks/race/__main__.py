"""Time to the same held-out loss between four hosts with limited links: the trainer's default against AllReduce.

    python -m benchmarks.race --out runs/race            # our two arms with one seed; `make race`
    python -m benchmarks.race --out runs/race --peers    # also PyTorch's, with three seeds; needs the extra `peers`

It needs Linux, idle cores, and either root or user namespaces. The same command resumes. benchmarks/README.md has the
method.
"""

import argparse
import importlib.util
import json
import pathlib
import sys
import tempfile
from collections.abc import Sequence

from benchmarks.network import hosts
from benchmarks.race import in_jax, picture, results
from benchmarks.race.runs import ARMS, CONTROLS, NUM_HOSTS, STEPS_BY_LINK, Result, Run
from crossover_jax.trainer.files import csv_rows

CONTROL_STEPS = 100
BURST = 16 * 1024  # a tenth of the smallest exchange: more would let a link save up while its host computes
ENV = {"JAX_PLATFORMS": "cpu", "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1", **hosts.ALLOCATOR}
ENV |= {"GLOO_SOCKET_IFNAME": "eth0", "MASTER_ADDR": hosts.address(0), "MASTER_PORT": "9000"}


def schedule(peers: bool) -> list[tuple[str, int, float]]:
    """List arm, seed and link (0: no limit) of each run. The first sets the bandwidths, and the arms take turns."""
    arms = [name for name, arm in ARMS.items() if peers or arm.program == "in_jax"]
    race = [(name, seed, link) for seed in ((1, 2, 3) if peers else (1,)) for link in STEPS_BY_LINK for name in arms]
    return [("alone", 1, 0), *race, *([("alone_torch", 1, 0)] if peers else [])]


def train_on_hosts(run: Run, program: str, mbit: float) -> Result:
    """Return the result of the slowest host."""
    with tempfile.TemporaryDirectory() as folder:
        if program == "in_torch":
            in_jax.write_inputs(run, pathlib.Path(folder, "inputs.npz"))
        command = [sys.executable, "-m", f"benchmarks.race.{program}", json.dumps(run)]
        commands = [[*command, str(host), folder] for host in range(NUM_HOSTS)]
        outputs = hosts.run(commands, rate=f"{mbit}mbit" if mbit else None, burst=BURST, env=ENV, timeout=1800)
    return max((Result(*json.loads(text.splitlines()[-1])) for text in outputs), key=lambda one: one.step_seconds)


def race(path: pathlib.Path, peers: bool) -> None:
    runs = schedule(peers)
    for number, (name, seed, link) in enumerate(runs, 1):
        rows = csv_rows.read(path)
        if results.select(rows, arm=name, seed=seed, link=link):
            continue
        arm = (ARMS | CONTROLS)[name]
        run = Run(name, seed, STEPS_BY_LINK[link] if name in ARMS else CONTROL_STEPS, arm.learning_rate, arm.options)
        mbit = round(results.scaled_mbit(link, rows[0]["step_seconds"]), 1) if link else 0
        where = f"at {mbit} Mbit/s" if link else "without a limit"
        print(f"{number} of {len(runs)}: {arm.label}, seed {seed}, {run.steps} steps {where} ...", end=" ", flush=True)
        algorithm, seconds, loss, curve = train_on_hosts(run, arm.program, mbit)
        print(f"{algorithm}: {1e3 * seconds:.0f} ms a step, held-out loss {loss:.3f}", flush=True)
        row = {"arm": name, "algorithm": algorithm, "seed": seed, "link": link, "mbit": mbit, "steps": run.steps}
        row |= {"learning_rate": run.learning_rate, "step_seconds": round(seconds, 5), "loss": round(loss, 4)}
        row["curve"] = " ".join(f"{point:.3f}" for point in curve)
        csv_rows.append(path, [row], list(row))


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of race.csv and race.svg")
    parser.add_argument("--peers", action="store_true", help="run the whole race, with PyTorch's DDP and Decent-DP")
    args = parser.parse_args(argv)
    if args.peers and not importlib.util.find_spec("decent_dp"):
        sys.exit("error: --peers needs the extra `peers`, which `make race-peers` installs.")
    try:
        hosts.enter(needs_root=False)
        args.out.mkdir(parents=True, exist_ok=True)
        race(args.out / "race.csv", args.peers)
    except (hosts.Missing, RuntimeError, OSError) as error:
        sys.exit(f"error: {error}")
    rows = csv_rows.read(args.out / "race.csv")
    picture.draw(rows, args.out / "race.svg")
    print(f"\n{results.table(rows)}\n\nloss against seconds: {args.out / 'race.svg'}")


if __name__ == "__main__":
    main(sys.argv[1:])
