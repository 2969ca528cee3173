"""Steps of larger models beside DDP and Decent-DP, with Linux's own TCP settings and with the ones that we advise.

    sudo python -m benchmarks.network.exchange --out runs/exchange    # resumes where it ended; `--table` only prints

Eight hosts at 200 Mbit/s train a perceptron of five layers, each with one example. Contenders are those of `race.py`.
"""

import argparse
import itertools
import pathlib
import statistics
import sys
from collections.abc import Sequence

from benchmarks.network import hosts
from benchmarks.network.contenders import tasks
from benchmarks.network.race import ALLOCATOR, Race
from benchmarks.network.race_results import SHOWN, Form, markdown_table
from crossover_jax.trainer.files import csv_rows

HOSTS, LINK, TURNS = 8, "200mbit", 3
WIDTHS = {20: 1168, 5: 528, 0: 1}  # of hidden layers, by megabytes of the model; the last shows what messages cost
WAITS = {20: [0.0], 5: [0.0, 0.35], 0: [0.05]}  # a ring all-reduce of 5 MB takes 0.35 s
STEPS = {20: 3, 5: 6, 0: 18}  # of a turn: whole cycles of Decent-DP's three peers
TCP = {"Linux's own": {"limit_output_bytes": 1 << 22, "slow_start_after_idle": 1}, "advised": {}}
PEERS = ("local", "ddp", "decent/one-peer-exp")
OURS = ("alone", "plain", "allreduce", "whole", "rows", "rows/during", "int8/during")
COLUMNS = ("tcp", "megabytes", "contender", "wait", "step_s")


def sizes_of(megabytes: int) -> dict[str, int]:
    return {"in": 784, "hidden": WIDTHS[megabytes], "out": 10, "layers": 5}


def measure(
    out: pathlib.Path, folder: pathlib.Path, tcp: str, megabytes: int, names: Sequence[str], waits: list[float]
) -> list[dict]:
    """One row for each contender, wait and turn."""
    sizes = sizes_of(megabytes)
    race = Race(Form(HOSTS, (), (), (), (), 0, changed={"sizes": sizes, "timed_batch": HOSTS}), out, folder)
    waits, periods = waits * TURNS, [(1, STEPS[megabytes])] * len(names)
    job = {"kind": "time", "task": "images", "contenders": names, "waits": waits, "periods": periods}
    outputs = race.run(LINK, TCP[tcp], ALLOCATOR, **job)
    rows = []
    for (i, name), (j, wait) in itertools.product(enumerate(names), enumerate(waits)):
        seconds = max(host["seconds"][i][j] for host in outputs)
        rows.append(dict(zip(COLUMNS, (tcp, megabytes, name, wait, f"{seconds:.4f}"), strict=True)))
    return rows


def as_text(out: pathlib.Path) -> str:
    """Medians of the turns in Markdown, as they stand on the page."""
    found: dict[tuple, list[float]] = {}
    for row in csv_rows.read(out / "exchange.csv", str):
        key = row["tcp"], row["contender"], int(row["megabytes"]), float(row["wait"])
        found.setdefault(key, []).append(float(row["step_s"]))
    shown = {key: f"{1e3 * statistics.median(seconds):.0f} ms" for key, seconds in found.items()}
    cells = [(megabytes, wait) for megabytes, waits in WAITS.items() for wait in waits]
    header = [
        (f"{megabytes} MB" if megabytes else "3 kB") + (f", a wait of {1e3 * wait:g} ms" if wait else "")
        for megabytes, wait in cells
    ]
    tables = []
    for tcp in TCP:
        lines = [(SHOWN[name], *(shown.get((tcp, name, *cell), "") for cell in cells)) for name in PEERS + OURS]
        tables.append(markdown_table((f"{tcp} TCP settings", *header), lines))
    return "\n\n".join(tables)


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of exchange.csv; its rows are kept")
    parser.add_argument("--data_dir", default="data", help="where Fashion-MNIST is, or will be")
    parser.add_argument("--folder", type=pathlib.Path, default=pathlib.Path("runs/race"), help="the task's files")
    parser.add_argument("--table", action="store_true", help="print existing results instead of measuring")
    parser.add_argument("--contenders", nargs="+", choices=PEERS + OURS, default=PEERS + OURS, help="only these")
    args = parser.parse_args(argv)
    path = args.out / "exchange.csv"
    try:
        if not args.table:
            tasks.prepare(args.folder, "images", args.data_dir)
            hosts.enter()
            done = {(row["tcp"], int(row["megabytes"]), row["contender"]) for row in csv_rows.read(path, str)}
            for megabytes, tcp, names in itertools.product(sorted(WIDTHS), TCP, (PEERS, OURS)):
                wanted = [name for name in names if name in args.contenders]
                if missing := [name for name in wanted if (tcp, megabytes, name) not in done]:
                    rows = measure(args.out, args.folder, tcp, megabytes, missing, WAITS[megabytes])
                    csv_rows.append(path, rows, COLUMNS)
    except (hosts.Missing, RuntimeError, ValueError) as error:
        sys.exit(f"error: {error}")
    print(as_text(args.out))


if __name__ == "__main__":
    main(sys.argv[1:])
