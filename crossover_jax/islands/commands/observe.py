"""Runs the commands `islands`, which shows the status of a run's islands, and `islands keys`, which makes TLS keys.

An island is a separate training job that exchanges weights with others. The roster says where to reach them.
"""

import argparse
import json
import sys
from functools import partial

from crossover_jax._base.text_tables import as_table
from crossover_jax.commands.parser import print_answer
from crossover_jax.islands import view
from crossover_jax.islands.commands.declarations import ISLAND_KEYS, ISLANDS
from crossover_jax.islands.network import keys
from crossover_jax.islands.network.roster import OBSERVER, directory, roster_of
from crossover_jax.islands.network.transport import Tls


def run_view(args: argparse.Namespace) -> str:
    """Ask all islands of a run for their status, and return it as a table or as JSON."""
    if bool(args.keys) == args.plain_text:
        got = "both" if args.keys else "neither"
        raise ValueError(
            f"`islands` must have either `--keys DIR` or, where keys are not used, `--plain-text`, got {got}."
        )
    if not args.every > 0:
        raise ValueError(f"`--every` must be positive, got {args.every:g}.")
    roster, tls = roster_of(args.roster), Tls.of(args.keys, OBSERVER) if args.keys else None
    if isinstance(roster, directory) and not roster.path.is_dir():
        raise ValueError(f"ROSTER must be a directory, or else addresses, got {args.roster!r}, which is not there.")
    if sys.stdout.isatty() and not args.json:
        return view.watch(lambda: view.as_text(view.overview(view.ask(roster, tls))), args.every)
    overview = view.overview(view.ask(roster, tls))
    return json.dumps(overview, indent=2) if args.json else view.as_text(overview)


def run_keys(args: argparse.Namespace) -> str:
    """Create TLS keys for the named islands, and return a table of the files that each needs."""
    expiry_dates = keys.make_keys(args.directory, args.names, days=args.days)
    rows = [(name, f"ca.crt, {name}.crt, {name}.key", f"{expiry:%Y-%m-%d}") for name, expiry in expiry_dates.items()]
    return as_table(("name", f"needs from {args.directory}", "until"), rows)


view_main = partial(print_answer, run_view, ISLANDS)
keys_main = partial(print_answer, run_keys, ISLAND_KEYS)
