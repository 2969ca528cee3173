"""`plan`: recommends an algorithm for given links, and prints the predicted step time of all others."""

import argparse
from typing import NamedTuple

from crossover_jax._base.text_tables import as_table
from crossover_jax._base.units import format_bytes, format_seconds, parse_bandwidth
from crossover_jax.commands.declaration import Command, Flag, switch
from crossover_jax.commands.parser import require
from crossover_jax.costs import plan
from crossover_jax.costs.advice_keys import format_flags
from crossover_jax.costs.extra_steps import describe_extra_steps

COMMAND = Command(
    "plan",
    "print how long a step takes on given links, for every algorithm",
    "Predict the time of a step from latency and bandwidth, for every algorithm, and say which one to take.",
    (
        Flag("--params", "N", "parameters of the model", float, required=True),
        Flag("--workers", "N", "how many copies of the model gossip", int, required=True),
        Flag("--compute-ms", "MS", "time of a step without communication", float, required=True),
        Flag("--link", "RATE", "bandwidth of a worker's link to the others, as 100mbit or 10gbit", required=True),
        Flag("--link-us", "US", "latency of that link", float, 1e6 * plan.LATENCY),
        switch("--fine-tune", "advise for pretrained weights, and not for training from scratch"),
        Flag(
            "--optimizer",
            "NAME",
            "sgd stands for all others (default: adamw; with DiLoCo, muon)",
            choices=plan.OPTIMIZERS,
        ),
        Flag("--micro-batches", "N", "micro-batches of a step; AllReduce overlaps only with the last", int, 1),
        Flag("--every", "N", "show outer steps too, every N steps", int, (), nargs="+"),
        Flag("--tokens", "N", "tokens per worker and step, to show bytes per token too", float),
        switch(
            "--after", "advise an exchange that does not overlap with compute, as momentum without Nesterov's needs"
        ),
        Flag("--steps", "N", "steps of a run, to show all that a worker sends in it", int),
        Flag("--evaluations", "N", "evaluations in that run", int, 4),
        Flag("--chips", "N", "chips of a worker, which average gradients (default: 1)", int),
        Flag("--ici-gbps", "GBPS", "bandwidth of a chip's link to the others of its worker", float),
        Flag("--ici-us", "US", "latency of that link", float, 1.0),
    ),
    ("--params 25.6e6 --workers 64 --compute-ms 200 --link 10gbit",),
)


class _Workload(NamedTuple):
    """The model, its step and its link: the first arguments of the functions in `costs.plan`."""

    params: float
    workers: int
    compute: float  # seconds
    link: plan.Link
    inside: float  # seconds to average gradients inside a worker


def run(args: argparse.Namespace) -> str:
    """Return the command's output: the advice with its flags, and then the tables of step times."""
    _check_flags(args)
    workload = _make_workload(args)
    sections = []
    if args.compute_ms:  # the advice compares communication with compute, so it needs a compute time
        sections.append(_format_advice(workload, args))
    sections.append(_format_step_times(workload, args))
    if args.every:
        sections.append(_format_outer_steps(workload, args))
    return "\n\n".join(sections)


def _check_flags(args: argparse.Namespace) -> None:
    """Raise `ValueError` for flags of `plan` that are out of range or do not fit together."""
    require("chips", args.chips, args.chips is not None or args.ici_gbps is None, "be given with `--ici-gbps`")
    for name in ("params", "workers", "chips", "tokens", "micro_batches", "steps", "evaluations"):
        value = getattr(args, name)
        require(name, value, value is None or value > 0, "be positive")
    for name in ("compute_ms", "link_us", "ici_us"):
        require(name, getattr(args, name), getattr(args, name) >= 0, "not be negative")
    if args.chips not in (None, 1):
        require("ici_gbps", args.ici_gbps, (args.ici_gbps or 0) > 0, f"be positive for {args.chips} chips")


def _make_workload(args: argparse.Namespace) -> _Workload:
    """Convert the flags for the model and its links to bytes and seconds."""
    inside = 0.0
    if args.chips not in (None, 1):
        ici = plan.Link(1e9 * args.ici_gbps / 8, 1e-6 * args.ici_us)
        inside = plan.allreduce_seconds(4 * args.params, args.chips, ici)
    link = plan.Link(parse_bandwidth(args.link), 1e-6 * args.link_us)
    return _Workload(args.params, args.workers, 1e-3 * args.compute_ms, link, inside)


def _format_advice(workload: _Workload, args: argparse.Namespace) -> str:
    """Format the recommended exchange as code and as flags, with the reason and its caveats."""
    options = {"overlap": not args.after, "from_scratch": not args.fine_tune, "optimizer": args.optimizer or "adamw"}
    advice = plan.recommend(*workload, micro_batches=args.micro_batches, **options)
    exchange = advice.exchange
    optimizer = args.optimizer or ("muon" if exchange.kind == "diloco" else "adamw")
    flags = f"{format_flags(exchange)} --num_workers={args.workers}"
    lines = [
        f"To {'fine-tune' if args.fine_tune else 'train from scratch'} with {optimizer}:",
        f"Take  {advice.take}: {format_seconds(advice.step)} and {format_bytes(advice.sent)} a step.",
        f"Flags {flags}" + " --optimizer=muon" * (optimizer == "muon"),
        advice.reason,
    ]
    if exchange.kind != "allreduce":
        lines.append(describe_extra_steps(advice.steps))
    elif exchange.overlap:
        lines.append(f"That holds for --micro-batches {args.micro_batches}: only the last one hides messages.")
        lines.append(f"In your own loop, AllReduce blocks: take {plan.recommend(*workload, **options).take} there.")
    if exchange.overlap:
        lines.append("This counts on full overlap with compute. CPUs reach only a part: --after gives their bound.")
    if args.steps is not None:
        sent = plan.sent_in_a_run(args.params, advice, args.steps, args.evaluations)
        parts = ", ".join(f"{purpose} {size / 1e6:,.1f}" for purpose, size in sent.items())
        lines.append(f"In {args.steps} steps a worker sends {sum(sent.values()) / 1e6:,.1f} MB: {parts}.")
        lines.append(f"It writes {4 * args.params / 1e6:,.1f} MB to a checkpoint for each float32 copy in its state.")
    return "\n".join(lines)


def _format_step_times(workload: _Workload, args: argparse.Namespace) -> str:
    """Format the predictions for the algorithms that exchange at every step, and for groups of workers."""
    params, workers, compute, link, inside = workload
    title = f"{workers} workers, {params / 1e6:g} million parameters, {1e3 * compute:g} ms of compute, links of {link}"
    title += f", {1e3 * inside:.3g} ms inside a worker" if inside else ""
    ways = [way for way in plan.ways(*workload, micro_batches=args.micro_batches) if way.name != plan.IDEAL_ALLREDUCE]
    bandwidths = plan.where_it_pays(*workload, micro_batches=args.micro_batches)
    groups = [
        (group.gossiping, group.members, format_seconds(group.averaging), format_seconds(group.step))
        for group in plan.groups(*workload)
    ]
    return f"""{title}

{_format_table(ways, args.tokens)}

Crossover, during, saves 5 % of the faster AllReduce's step, both in float32, {_format_bandwidth_range(bandwidths)}.

The same workers in groups whose members average gradients over the same links (float32, during):

{as_table(("gossiping", "members", "averaging", "step"), groups)}"""


def _format_outer_steps(workload: _Workload, args: argparse.Namespace) -> str:
    """Format the predictions for the algorithms that exchange only every `--every` steps."""
    table = _format_table(plan.outer_ways(*workload, args.every), args.tokens)
    links = "".join(f"\n{_format_slowest_links(workload, every)}" for every in args.every if every > plan.DILOCO_DELAY)
    return f"Less often, per step; what it costs in accuracy is another question:\n\n{table}\n{links}"


def _format_slowest_links(workload: _Workload, every: int) -> str:
    """Say which bandwidth blocking and streamed DiLoCo need to add at most 5 % to a step."""
    rates = (plan.slowest_link_for_diloco(*workload, every=every, stream=stream) for stream in (False, True))
    blocking, streamed = ("none" if rate is None else f"{8 * rate / 1e6:.3g} Mbit/s" for rate in rates)
    return (
        f"The slowest link on which DiLoCo in int2, every {every}, adds at most 5 % to a step: {blocking} blocking, "
        f"{streamed} streamed and overlapped."
    )


def _format_table(ways: list[plan.Way], tokens: float | None) -> str:
    """Format each algorithm's bytes, exchange time and step time as a table."""
    rows = [
        (way.name, way.wire, format_bytes(way.sent), format_seconds(way.transfer), format_seconds(way.step))
        + ((f"{way.sent / tokens:.4g} B",) if tokens else ())
        for way in ways
    ]
    return as_table(("algorithm", "wire", "sent", "exchange", "step", *(["per token"] if tokens else [])), rows)


def _format_bandwidth_range(pays: tuple[float, float] | None) -> str:
    if pays is None:
        return "at no rate"
    # A bound at an end of the searched bandwidths means that the range is open on that side.
    low, high = (None if rate in plan.RATES[[0, -1]] else f"{8 * rate / 1e9:.3g} Gbit/s" for rate in pays)
    if low and high:
        return f"on links from {low} to {high}"
    return f"on links above {low}" if low else f"on links below {high}" if high else "at every rate"
