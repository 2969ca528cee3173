"""`describe`: what a topology promises."""

import argparse
import difflib
import inspect
import json
from collections.abc import Callable

from crossover_jax import topology
from crossover_jax.commands.declaration import Command, Flag, path, switch
from crossover_jax.commands.outputs import writable
from crossover_jax.topology.describe import as_text, describe, draw

PLANNED = (topology.base, topology.complete, topology.exponential, topology.hypercube, topology.ring)
DRAWN = (topology.balanced, topology.derangements, topology.latin, topology.pull, topology.symmetric)
TOPOLOGIES: dict[str, Callable[..., topology.Pool]] = dict(sorted((make.__name__, make) for make in PLANNED + DRAWN))

COMMAND = Command(
    "describe",
    "print what a topology promises",
    "Print how fast a topology brings workers to agree, and how many messages leave workers, hosts and slices.",
    (
        Flag("name", "NAME", ", ".join(TOPOLOGIES)),
        Flag("--workers", "N", "how many copies of the model gossip", int, required=True),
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
    pool = _pool(args)
    report = describe(pool, hosts=args.hosts, slices=args.slices)
    if args.plot:
        draw(args.name, pool, args.hosts, args.slices).savefig(writable("--plot", args.plot))
    return json.dumps({"name": args.name} | report, indent=2) if args.json else as_text(args.name, report)


def _pool(args: argparse.Namespace) -> topology.Pool:
    if args.name not in TOPOLOGIES:
        near = difflib.get_close_matches(args.name, TOPOLOGIES, n=1, cutoff=0.4)
        advice = f"did you mean {near[0]!r}?" if near else f"choose from {', '.join(TOPOLOGIES)}."
        raise ValueError(f"{args.name!r} is not a topology; {advice}")
    takes = inspect.signature(TOPOLOGIES[args.name]).parameters
    given = {name: getattr(args, name) for name in ("peers", "seed", "pool_size") if getattr(args, name) is not None}
    for name, value in given.items():
        if name not in takes:
            raise ValueError(f"{args.name!r} takes no `--{name.replace('_', '-')}`, got {value}.")
    options = {"pool_size": topology.advised_pool_size(args.workers), "slices": args.slices} | given
    return TOPOLOGIES[args.name](args.workers, **{name: value for name, value in options.items() if name in takes})
