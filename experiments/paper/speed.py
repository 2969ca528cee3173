"""Speed against workers: the stored steps of `benchmarks.network.scaling`, beside `plan` and the paper's figure 9."""

from matplotlib.figure import Figure

from crossover_jax.costs import plan
from crossover_jax.costs.calibration import bits_per_second
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.reporting.colours import ALGORITHM_COLOURS
from experiments.paper.studies import ROOT

STEPS = ROOT / "benchmarks" / "network" / "results" / "workers.csv"
LATENCY_SECONDS = 1e-4
TIE = 1.05  # speed-ups within this ratio count as equal
HIERARCHY_COLOUR = "#882255"  # no algorithm has it
METHODS = {  # the benchmark's name, the name and wire in `plan`, and a colour
    "AllReduce": ("allreduce", ("allreduce", "float32"), ALGORITHM_COLOURS["allreduce"]),
    "AllReduce in bfloat16": ("allreduce/bfloat16", ("allreduce", "bfloat16"), ALGORITHM_COLOURS["allreduce"]),
    "SGP": ("sgp", ("crossover", "float32"), ALGORITHM_COLOURS["sgp"]),
    "Crossover-SGD": ("crossover/peers=1", ("crossover", "float32"), ALGORITHM_COLOURS["crossover"]),
    "hierarchy": ("hierarchical/peers=1", ("crossover", "float32"), HIERARCHY_COLOUR),
    "three peers overlapped": (
        "crossover/peers=3/int8/during",
        ("crossover, 3 peers, during", "int8"),
        ALGORITHM_COLOURS["crossover_overlap"],
    ),
}
MARKERS = {"SGP": "x", "AllReduce in bfloat16": "+"}  # these share their points or their colour with another method
# Read from the paper's figure 9: the binary logarithm of the speed-up from 4 workers to 4, 8 and 16.
PAPER = {"AllReduce": (0, 0.626, 1.247), "SGP": (0, 0.905, 1.78), "Crossover-SGD": (0, 0.894, 1.719)}


def measured_seconds(method: str) -> dict[int, float]:
    """Of a step, by the number of workers."""
    return {row["hosts"]: row["step_s"] for row in csv_rows.read(STEPS) if row["algorithm"] == METHODS[method][0]}


def predicted_seconds(method: str, num_workers: int) -> float:
    row = csv_rows.read(STEPS)[0]
    link = plan.Link(bits_per_second(row["rate"]) / 8, LATENCY_SECONDS)
    ways = plan.ways(row["params"], num_workers, row["compute_s"], link, can_queue=False)
    return next(way.step for way in ways if (way.name, way.wire) == METHODS[method][1])


def speed_up(method: str) -> float:
    """Of the examples per second, from 4 workers to 16."""
    seconds = measured_seconds(method)
    return 4 * seconds[4] / seconds[16]


def verdict() -> str:
    """On the claim that Crossover-SGD scales better than SGP."""
    ours, baseline = speed_up("Crossover-SGD"), speed_up("SGP")
    word = (
        "reproduced"
        if ours > TIE * baseline
        else "not reproduced at this size"
        if baseline > TIE * ours
        else "no difference"
    )
    return f"{word}: from 4 to 16 hosts it speeds up {ours:.2f} times, and SGP {baseline:.2f} times"


def table() -> list[list[str]]:
    lines = [["seconds per step", "2 hosts", "4", "8", "16", "16 (computed)", "1,024 (computed)", "speed-up"]]
    for method in METHODS:
        predicted = [predicted_seconds(method, num_workers) for num_workers in (16, 1024)]
        figures = [*measured_seconds(method).values(), *predicted, speed_up(method)]
        lines.append([method, *(f"{figure:.2f}" for figure in figures)])
    return lines


def draw() -> Figure:
    figure = Figure(figsize=(12, 3.6), layout="constrained")
    ours, theirs = figure.subplots(1, 2)
    counts = [2**power for power in range(2, 11)]
    for method, (_, _, colour) in METHODS.items():
        seconds = measured_seconds(method)
        ours.plot(list(seconds), list(seconds.values()), MARKERS.get(method, "."), color=colour, label=method)
        ours.plot(counts, [predicted_seconds(method, count) for count in counts], ":", color=colour)
        if method in PAPER:
            theirs.plot(counts[:3], [2 ** (power - x) for power, x in enumerate(PAPER[method])], "o-", color=colour)
    ours.set(title="ours: run (points), and computed by plan (dotted)", ylabel="seconds per step", ylim=(0, None))
    theirs.set(title="the paper, on CIFAR-10", ylabel="ideal speed-up ÷ measured one")
    for axes in (ours, theirs):
        axes.set_xscale("log", base=2)
        axes.set_xlabel("workers")
        axes.xaxis.set_major_formatter("{x:g}")
    figure.legend(loc="outside right upper", frameon=False)
    return figure
