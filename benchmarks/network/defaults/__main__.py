"""A step without any tuning: `crossover(8)` and the choice of `--link` beside Decent-DP, with Linux's own TCP settings.

    sudo python -m benchmarks.network.defaults --out runs/defaults    # resumes where it ended; `--table` only prints

Eight hosts at 200 Mbit/s train a perceptron of five layers, each on one example. It needs the extra `peers`.
"""

import argparse
import json
import pathlib
import sys
from collections.abc import Sequence

from benchmarks.network import hosts
from benchmarks.network.defaults import in_jax, results
from benchmarks.network.defaults.job import IN_TORCH, Job
from crossover_jax.costs.calibration import bits_per_second
from crossover_jax.trainer.files import csv_rows

# By megabytes of the model. The steps of a series are whole cycles of Decent-DP's three peers.
JOBS = {5: Job(width=528, steps=6), 20: Job(width=1168, steps=3)}
LINUX_TCP = {"limit_output_bytes": 1 << 22, "slow_start_after_idle": 1}
ENV = {"JAX_PLATFORMS": "cpu", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0", **hosts.ALLOCATOR}


def step_seconds(job: Job, contenders: Sequence[str]) -> dict[str, list[float]]:
    """For each contender and series, the seconds of a step on the slowest host."""
    program = [sys.executable, "-m", "benchmarks.network.defaults.host", json.dumps(job)]
    commands = [[*program, str(host), *contenders] for host in range(job.num_hosts)]
    burst = int(hosts.BURST_S * bits_per_second(job.rate) / 8)
    outputs = hosts.run(commands, rate=job.rate, burst=burst, tcp=LINUX_TCP, env=ENV, timeout=3600)
    reports = [json.loads(output.splitlines()[-1]) for output in outputs]
    return {name: list(map(max, *(report[name] for report in reports))) for name in contenders}


def measure(path: pathlib.Path, megabytes: int) -> None:
    job = JOBS[megabytes]
    for contenders in (IN_TORCH, ("alone", "crossover"), ("advised",)):
        medians = results.medians(csv_rows.read(path), megabytes)
        if contenders[0] in medians:
            continue
        if "advised" in contenders:
            job = job._replace(compute_seconds=medians["alone"])
            print(f"{megabytes} MB: the advice is {in_jax.advice(job).take}")
        rows = [
            {"megabytes": megabytes, "contender": name, "step_s": round(seconds, 4)}
            for name, series in step_seconds(job, contenders).items()
            for seconds in series
        ]
        csv_rows.append(path, rows, list(rows[0]))


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of defaults.csv; its rows are kept")
    parser.add_argument("--table", action="store_true", help="print existing results instead of measuring")
    args = parser.parse_args(argv)
    path = args.out / "defaults.csv"
    try:
        if not args.table:
            args.out.mkdir(parents=True, exist_ok=True)
            hosts.enter()
            for megabytes in JOBS:
                measure(path, megabytes)
    except (hosts.Missing, RuntimeError, ValueError) as error:
        sys.exit(f"error: {error}")
    print(results.table(csv_rows.read(path)))


if __name__ == "__main__":
    main(sys.argv[1:])
