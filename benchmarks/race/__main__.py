"""Time to the same held-out loss between hosts with limited links: the trainer's default against its rivals.

    python -m benchmarks.race --out runs/race          # four hosts, against our int8 AllReduce; `make race`
    python -m benchmarks.race --out runs/race peers    # all arms, also with Muon, two seeds; needs the extra `peers`
    python -m benchmarks.race --out runs/race many     # 16 hosts and a wider decoder, against our int8 AllReduce

It needs Linux, idle cores, and either root or user namespaces. The same command resumes. benchmarks/README.md has the
method.
"""

import argparse
import importlib.util
import itertools
import json
import pathlib
import sys
import tempfile
from collections.abc import Iterator, Sequence

from benchmarks.network import hosts
from benchmarks.race import in_jax, picture, results
from benchmarks.race.runs import CONTROLS, FAST, RACES, Race, Result, Run
from crossover_jax.trainer.files import csv_rows

CONTROL_STEPS = 100
BURST = 16 * 1024  # a tenth of the smallest exchange: more would let a link save up while its host computes
ENV = {"JAX_PLATFORMS": "cpu", "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1", **hosts.ALLOCATOR}
ENV |= {"GLOO_SOCKET_IFNAME": "eth0", "MASTER_ADDR": hosts.address(0), "MASTER_PORT": "9000"}


def schedule(race: Race) -> Iterator[tuple[Run, float]]:
    """Yield each run with its link (0: no limit). The first sets the bandwidths, and the arms take turns."""
    size = race.num_hosts, race.width
    control_steps = CONTROL_STEPS * 4 // race.num_hosts
    yield Run("alone", 1, control_steps, CONTROLS["alone"].learning_rate, CONTROLS["alone"].options, *size), 0
    if any(arm.program == "in_torch" for arm in race.arms.values()):
        yield Run("alone_torch", 1, control_steps, CONTROLS["alone_torch"].learning_rate, {}, *size), 0
    for seed, link, (name, arm) in itertools.product(race.seeds, race.links, race.arms.items()):
        tuned = arm._replace(**arm.by_link[link]) if arm.by_link else arm
        short, long = tuned.steps
        # A loss that does not depend on the link needs each length only once.
        lengths = (short, long) if arm.by_link or len(race.links) == 1 else [long if link == FAST else short]
        yield from ((Run(name, seed, steps, tuned.learning_rate, tuned.options, *size), link) for steps in lengths)


def train_on_hosts(run: Run, program: str, mbit: float) -> Result:
    """Return the result of the slowest host."""
    with tempfile.TemporaryDirectory() as folder:
        if program == "in_torch":
            in_jax.write_inputs(run, pathlib.Path(folder, "inputs.npz"))
        command = [sys.executable, "-m", f"benchmarks.race.{program}", json.dumps(run)]
        commands = [[*command, str(host), folder] for host in range(run.num_hosts)]
        outputs = hosts.run(commands, rate=f"{mbit}mbit" if mbit else None, burst=BURST, env=ENV, timeout=1800)
    return max((Result(*json.loads(text.splitlines()[-1])) for text in outputs), key=lambda one: one.step_seconds)


def run_race(race: Race, path: pathlib.Path) -> None:
    runs = list(schedule(race))
    for number, (run, link) in enumerate(runs, 1):
        rows = csv_rows.read(path)
        key = {"arm": run.arm, "hosts": run.num_hosts, "seed": run.seed, "link": link, "steps": run.steps}
        if results.select(rows, **key):
            continue
        arm = (race.arms | CONTROLS)[run.arm]
        mbit = round(results.scaled_mbit(link, rows[0]["step_seconds"], race.width), 1) if link else 0
        where = f"at {mbit} Mbit/s" if link else "without a limit"
        print(f"{number} of {len(runs)}: {arm.label}, seed {run.seed}, {run.steps} steps {where} ...", flush=True)
        algorithm, seconds, loss = train_on_hosts(run, arm.program, mbit)
        print(f"  {algorithm}: {1e3 * seconds:.0f} ms a step, held-out loss {loss:.3f}", flush=True)
        row = key | {"mbit": mbit, "algorithm": algorithm, "learning_rate": run.learning_rate}
        row |= {"step_seconds": round(seconds, 5), "loss": round(loss, 4)}
        csv_rows.append(path, [row], list(row))


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("race", nargs="?", choices=RACES, default="short")
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of the results and their picture")
    args = parser.parse_args(argv)
    if args.race == "peers" and not importlib.util.find_spec("decent_dp"):
        sys.exit("error: this race needs the extra `peers`, which `make race-peers` installs.")
    path = args.out / ("race_many.csv" if args.race == "many" else "race.csv")
    try:
        hosts.enter(needs_root=False)
        args.out.mkdir(parents=True, exist_ok=True)
        run_race(RACES[args.race], path)
    except (hosts.Missing, RuntimeError, OSError) as error:
        sys.exit(f"error: {error}")
    rows = csv_rows.read(path)
    picture.draw(rows, path.with_suffix(".svg"))
    print(f"\n{results.table(rows)}\n\nloss against seconds: {path.with_suffix('.svg')}")


if __name__ == "__main__":
    main(sys.argv[1:])
