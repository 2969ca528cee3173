"""`describe`: prints how fast a gossip topology mixes, and how many messages it sends."""

import argparse
import json

from crossover_jax import topology
from crossover_jax.commands.declaration import Command, Flag, path, switch
from crossover_jax.commands.outputs import prepare_output_file
from crossover_jax.topology.describe import as_text, describe, draw
from crossover_jax.topology.names import TOPOLOGIES, option_names, pool_of, summarize_file

MAX_WORKERS = 2**16
MAX_MESSAGES = 2**24  # in all rounds of a pool

COMMAND = Command(
    "describe",
    "print what a topology promises",
    "Print how fast a topology brings workers to agree, and how many messages leave workers, hosts and slices.",
    (
        Flag("name", "NAME", ", ".join(TOPOLOGIES) + ", or the file of a matrix or an edge list"),
        Flag("--workers", "N", f"how many copies of the model gossip, at most {MAX_WORKERS}", int, required=True),
        Flag("--pool-size", "N", "rounds of a drawn pool (default: as many as in training)", int),
        Flag("--peers", "N", "peers per round of exponential and base (default: 1)", int),
        Flag("--hosts", "N", "equal hosts, to count the messages that leave them", int, 1),
        Flag("--slices", "N", "equal slices, likewise; symmetric uses them too", int, 1),
        Flag("--seed", "N", "seed of a drawn pool (default: 0)", int),
        Flag("--plot", "FILE", "draw it too, as PNG or SVG; needs matplotlib", path),
        switch("--json", "print the same as JSON"),
    ),
    ("latin --workers 64 --hosts 8",),
)


def run(args: argparse.Namespace) -> str:
    """Return the report on a topology as text or JSON, and draw it if `--plot` is given."""
    pool = _make_topology(args)
    report = describe(pool, hosts=args.hosts, slices=args.slices)
    if summary := summarize_file(args.name, args.workers):
        report["file"] = summary
    if args.plot:
        draw(args.name, pool, args.hosts, args.slices).savefig(prepare_output_file("--plot", args.plot))
    return json.dumps({"name": args.name} | report, indent=2) if args.json else as_text(args.name, report)


def _make_topology(args: argparse.Namespace) -> topology.Pool:
    """Build the topology that the flags name, after checking its options and its size."""
    accepted = option_names(args.name)
    given = {name: getattr(args, name) for name in ("peers", "seed", "pool_size") if getattr(args, name) is not None}
    for name, value in given.items():
        if name not in accepted:
            raise ValueError(f"{args.name!r} takes no `--{name.replace('_', '-')}`, got {value}.")
    if args.workers > MAX_WORKERS:
        raise ValueError(f"`--workers` must be at most {MAX_WORKERS}, got {args.workers}.")
    peers = args.workers - 1 if args.name == "complete" else min(given.get("peers", 1), args.workers)
    if (messages := args.workers * peers * given.get("pool_size", 1)) > MAX_MESSAGES:
        raise ValueError(
            f"a pool may have {MAX_MESSAGES:,} messages, got {messages:,}: take fewer workers, peers or rounds."
        )
    return pool_of(args.name, args.workers, slices=args.slices, **given)
