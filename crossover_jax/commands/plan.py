"""`plan`: how long a step takes on given links, for every algorithm."""

import argparse

from crossover_jax._base.text_tables import as_table
from crossover_jax.commands.declaration import Command, Flag, switch
from crossover_jax.commands.parser import require
from crossover_jax.costs import plan
from crossover_jax.costs.advice_keys import name_algorithm, translate_advice

COMMAND = Command(
    "plan",
    "print how long a step takes on given links, for every algorithm",
    "Predict the time of a step from latency and bandwidth, for every algorithm, and say which one to take.",
    (
        Flag("--params", "N", "parameters of the model", float, required=True),
        Flag("--workers", "N", "how many copies of the model gossip", int, required=True),
        Flag("--compute-ms", "MS", "time of a step without communication", float, required=True),
        Flag("--dcn-gbps", "GBPS", "bandwidth of a worker's link to the others", float, required=True),
        Flag("--dcn-us", "US", "latency of that link", float, 50.0),
        Flag("--every", "N", "show outer steps too, every N steps", int, (), nargs="+"),
        Flag("--tokens", "N", "tokens per worker and step, to show bytes per token too", float),
        switch("--after", "advise an exchange after the step, as on CPUs, and not one that overlaps with compute"),
        Flag("--steps", "N", "steps of a run, to show all that a worker sends in it", int),
        Flag("--evaluations", "N", "evaluations in that run", int, 4),
        Flag("--chips", "N", "chips of a worker, which average gradients (default: 1)", int),
        Flag("--ici-gbps", "GBPS", "bandwidth of a chip's link to the others of its worker", float),
        Flag("--ici-us", "US", "latency of that link", float, 1.0),
    ),
    ("--params 25.6e6 --workers 64 --compute-ms 200 --dcn-gbps 10",),
)


def run(args: argparse.Namespace) -> str:
    if args.chips is None:
        require("chips", None, args.ici_gbps is None, "be given with `--ici-gbps`")
        args.chips = 1
    for name in ("params", "workers", "dcn_gbps", "chips", *(["tokens"] if args.tokens is not None else [])):
        require(name, getattr(args, name), getattr(args, name) > 0, "be positive")
    for name in ("compute_ms", "dcn_us", "ici_us"):
        require(name, getattr(args, name), getattr(args, name) >= 0, "not be negative")
    require("steps", args.steps, args.steps is None or args.steps > 0, "be positive")
    require("evaluations", args.evaluations, args.evaluations > 0, "be positive")
    inside = 0.0
    if args.chips > 1:
        require("ici_gbps", args.ici_gbps, (args.ici_gbps or 0) > 0, f"be positive for {args.chips} chips")
        ici = plan.Link(1e9 * args.ici_gbps / 8, 1e-6 * args.ici_us)
        inside = plan.allreduce_seconds(4 * args.params, args.chips, ici)
    link = plan.Link(1e9 * args.dcn_gbps / 8, 1e-6 * args.dcn_us)
    given = args.params, args.workers, 1e-3 * args.compute_ms, link, inside
    advice = ""
    if args.compute_ms:  # else there is nothing to compare an exchange with
        usual = plan.recommend(*given, overlap=not args.after)
        from_scratch = plan.recommend(*given, overlap=not args.after, from_scratch=True)
        advice = _advice(usual, args)
        if from_scratch.take != usual.take:
            optimizer = "Muon" if from_scratch.is_diloco else "AdamW or Muon"
            advice += f"To train from scratch, with {optimizer} as `opt`:\n{_advice(from_scratch, args)}"
    text = _text_of_plan(*given, args.tokens, advice)
    if not args.every:
        return text
    outer = _table_of_ways(plan.outer_ways(*given, args.every), args.tokens)
    links = "".join(f"\n{_slowest_links(given, every)}" for every in args.every if every > plan.DILOCO_DELAY)
    return f"{text}\n\nLess often, per step; what it costs in accuracy is another question:\n\n{outer}\n{links}"


def _slowest_links(given: tuple[float, int, float, plan.Link, float], every: int) -> str:
    rates = (plan.slowest_link_for_diloco(*given, every=every, stream=stream) for stream in (False, True))
    blocking, streamed = ("none" if rate is None else f"{8 * rate / 1e6:.3g} Mbit/s" for rate in rates)
    return (
        f"The slowest link on which DiLoCo in int2, every {every}, adds at most 5 % to a step: {blocking} blocking, "
        f"{streamed} streamed and overlapped."
    )


def _table_of_ways(found: list[plan.Way], tokens: float | None) -> str:
    rows = [
        (_label(way), way.wire, f"{way.sent / 1e6:.4g} MB", _time(way.transfer), _time(way.step))
        + ((f"{way.sent / tokens:.4g} B",) if tokens else ())
        for way in found
    ]
    return as_table(("algorithm", "wire", "sent", "exchange", "step", *(["per token"] if tokens else [])), rows)


def _label(way: plan.Way) -> str:
    return "reference: allreduce with perfect overlap" if way.name == plan.IDEAL_ALLREDUCE else way.name


def _text_of_plan(
    params: float, workers: int, compute: float, link: plan.Link, inside: float, tokens: float | None, advice: str
) -> str:
    found = plan.ways(params, workers, compute, link, inside)
    title = f"{workers} workers, {params / 1e6:g} million parameters, {1e3 * compute:g} ms of compute, links of {link}"
    title += f", {1e3 * inside:.3g} ms inside a worker" if inside else ""
    groups = plan.groups(params, workers, compute, link, inside)
    fewer = [(own.gossiping, own.members, _time(own.averaging), _time(own.step)) for own in groups]
    return f"""{title}

{advice}{_table_of_ways(found, tokens)}

The reference hides behind the whole backward pass, which `allreduce_sgd` does not.
Crossover, during, saves 5 % of the reference's step, both in float32, \
{_rates(plan.where_it_pays(params, workers, compute, link, inside))}.

The same workers in groups whose members average gradients over the same links (float32, during):

{as_table(("gossiping", "members", "averaging", "step"), fewer)}"""


def _advice(advice: plan.Advice, args: argparse.Namespace) -> str:
    flags = f"{flags_of(advice)} --config.num_workers={args.workers}"
    lines = [f"Take  {advice.take}: {_time(advice.step)} a step.", f"Flags {flags}", advice.reason]
    if translate_advice(advice, name_algorithm(advice)).get("differences"):
        lines.append("The flags send weight deltas, as `advised(opt, advice, relative=True)` does in your own loop.")
    if advice.overlaps and not args.after:
        lines.append("This counts on overlap with compute, which CPUs lack: for them, pass --after.")
    if args.steps is not None:
        sent = plan.sent_in_a_run(args.params, args.workers, advice, args.steps, args.evaluations)
        parts = ", ".join(f"{purpose} {size / 1e6:,.1f}" for purpose, size in sent.items())
        lines.append(f"In {args.steps} steps a worker sends {sum(sent.values()) / 1e6:,.1f} MB: {parts}.")
        lines.append(f"It writes {4 * args.params / 1e6:,.1f} MB to a checkpoint for each float32 copy in its state.")
    return "\n".join(lines) + "\n\n"


def flags_of(advice: plan.Advice) -> str:
    """The flags by which `train` runs the advice, also where a shipped config has another exchange."""
    algorithm = name_algorithm(advice)
    keys = translate_advice(advice, algorithm)
    flags = [f"--algorithm={algorithm}", *(f"--config.{key}={value}" for key, value in keys.items())]
    if advice.is_diloco:
        flags.append("--optimizer=muon")
    return " ".join(flags)


def _time(seconds: float) -> str:
    return f"{1e3 * seconds:.4g} ms" if seconds < 10 else f"{seconds:.4g} s"


def _rates(pays: tuple[float, float] | None) -> str:
    if pays is None:
        return "at no rate"
    low, high = (None if rate in plan.RATES[[0, -1]] else f"{8 * rate / 1e9:.3g} Gbit/s" for rate in pays)
    if low and high:
        return f"on links from {low} to {high}"
    return f"on links above {low}" if low else f"on links below {high}" if high else "at every rate"
