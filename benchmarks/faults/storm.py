"""A storm of faults over islands on this machine: how it affects the others, and how its victims recover.

    python -m benchmarks.faults.storm --workdir=runs/storm                           # every fault, about 9 minutes
    python -m benchmarks.faults.storm --workdir=runs/few --faults killed:saving,slow@c,late
    python -m benchmarks.faults.storm --workdir=runs/lm --config=lm -- --config.seed=1

Islands train a small model while a seeded schedule of faults hits one victim at a time. Each step includes a timed wait
that stands for an accelerator, because the islands share this machine's cores. On two cores, the steps of four islands
need a few milliseconds, but a starting process takes both cores for seconds, which slows the others' steps.

A kill and a stop happen once in each of these windows: idle, half of a segment sent, half received, between two
segments, while a checkpoint is written, in the first exchange of a life. The victim signals itself through hooks
(hooks.py); if it does not reach the window within 15 s and 30 steps, it is hit from outside. Other faults come at any
time. Link faults need root on Linux and are left out elsewhere. Each island then has a network namespace. Its link is
cut, halved or made to lose 1 % of its packets, or all links between two halves of the islands are cut. The roster is a
directory, which stays reachable.

    --workdir/events.csv   one line per event, see measures.py
    --workdir/means.csv    the mean of all islands on held-out data, over time
    --workdir/storm.png    islands over time, steps, loss

The model is a perceptron on Fashion-MNIST if `--data-dir` has it, else the small language model. `--config` names
another config, and flags after `--` go to all islands. The exit code is 1 if an island ended without being hit, if a
victim did not come back, or if one of the last lines begins with NOT.
"""

import argparse
import contextlib
import itertools
import math
import pathlib
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax

from benchmarks.faults import faults, links
from benchmarks.faults.faults import Event, Hitter, Planned
from benchmarks.faults.fleet import Fleet, Life, NotBegun, environment
from benchmarks.faults.measures import AFTER_S, Track, machine, participation, returns, row_of, track
from benchmarks.faults.picture import draw
from benchmarks.faults.watcher import Watcher, watching
from crossover_jax._base.text_tables import as_table
from crossover_jax.commands.parser import normalize_spelling
from crossover_jax.islands.commands.declarations import ISLAND
from crossover_jax.islands.launch.fleet import island_names
from crossover_jax.islands.trainer.program import IslandProgram, make_island_program
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.settings.optimizer import without_unread
from crossover_jax.trainer.settings.request import make_request

PERCEPTRON = (
    "--config.model.name=mlp",
    "--config.model.options={'hidden': (128,)}",
    "--config.schedule.learning_rate=0.05",
    "--config.dataset.eval_split=test[:2000]",
)
SHOWN = (
    *("event", "fault", "window", "victims", "step_p50_ms", "step_p95_ms", "step_p99_ms", "calm_p50_ms"),
    *("calm_p95_ms", "calm_p99_ms", "next_exchange_s", "back_to_step_s", "back_to_exchange_s", "participation"),
    *("clock", "named_s"),
)
NEVER = 10**9  # epochs


class Finding(NamedTuple):
    """A line of the report, and whether it is as it must be."""

    text: str
    holds: bool


class Record(NamedTuple):
    """What is known when the last fault is over; times in seconds since the epoch."""

    events: Sequence[Event]
    tracks: Mapping[str, Track]
    watcher: Watcher
    ready: float  # when all islands exchanged for the first time
    ended: float


def main(argv: Sequence[str]) -> int:
    """Run a storm; returns the exit code."""
    args = parse(argv)
    if args.network == "yes" and (reason := links.why_not()):
        sys.exit(f"error: `--network` must be no on this machine: {reason}")
    if args.network == "yes":
        links.hosts.enter()
    jax.config.update("jax_platforms", "cpu")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # end like Ctrl-C, through every `finally`
    model = config_flags(args)
    try:
        args.folder.mkdir(parents=True)
    except FileExistsError:
        sys.exit(f"error: `--workdir` must be a new folder, got {args.folder}, which is there.")
    try:
        return storm(args, model)
    except NotBegun as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse this program's own flags and `island_flags`."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workdir", required=True, help="a new folder for all output of islands and storm")
    parser.add_argument("--islands", type=int, default=4, help="islands at the start; each `late` adds one")
    parser.add_argument("--pace_ms", type=float, default=100.0, help="least time per step")
    parser.add_argument("--seed", type=int, default=0, help="seed for the order of faults and for their victims")
    parser.add_argument("--faults", help=f"default: all. fault[:window][@island],...: {', '.join(faults.FAULTS)}")
    parser.add_argument("--calm", type=float, default=6.0, help="seconds between events, after all victims are back")
    parser.add_argument("--timeout", type=float, default=3.0, help="seconds without progress until a link fails")
    parser.add_argument("--network", choices=("yes", "no"), help="link faults; default: if they are possible here")
    parser.add_argument("--rate", default="50mbit", help="bandwidth of each link, in tc's notation")
    parser.add_argument("--config", help="default: a perceptron on Fashion-MNIST, or lm")
    parser.add_argument("--data-dir", default="data", help="where Fashion-MNIST is")
    parser.add_argument("island_flags", nargs="*", metavar="-- flags of island")
    args = parser.parse_args(normalize_spelling(argv, ["--pace_ms", "--data-dir"]))
    if args.islands < 2:
        parser.error("--islands must be at least 2")
    try:
        args.folder = pathlib.Path(local_path("--workdir", args.workdir)).absolute()
        args.planned = [Planned.of(text) for text in args.faults.split(",")] if args.faults else None
    except ValueError as error:
        parser.error(str(error))
    first = list(itertools.islice(island_names(), args.islands))
    for planned in args.planned or ():
        if planned.victim not in (None, *first):
            parser.error(f"--faults must name islands of {', '.join(first)}, got {planned.victim!r}")
    of_links = args.planned is None or any(fault.fault in faults.OF_LINKS for fault in args.planned)
    if args.network is None:
        args.network = "yes" if of_links and not links.why_not() else "no"
    if args.planned is None:
        args.planned = faults.schedule(args.seed, args.network == "yes")
    elif of_links and args.network == "no":
        parser.error(f"--faults must be without {', '.join(faults.OF_LINKS)} here: {links.why_not() or '--network=no'}")
    return args


def config_flags(args: argparse.Namespace) -> list[str]:
    """The flags that choose model and data."""
    if args.config:
        return [f"--config={args.config}", *args.island_flags]
    place = f"--config.dataset.data_dir={pathlib.Path(args.data_dir).absolute()}"
    try:
        data.load("fashion_mnist", "test[:1]", data_dir=args.data_dir)
    except data.DataMissing:
        return ["--config=lm", "--config.dataset.eval_split=validation[:5%]", *args.island_flags]
    return ["--config=fashion_mnist", place, *PERCEPTRON, *args.island_flags]


# The storm


def storm(args: argparse.Namespace, model: Sequence[str]) -> int:
    """Start islands, run the faults and report; returns the exit code."""
    late = sum(planned.fault == faults.LATE for planned in args.planned)
    names = list(itertools.islice(island_names(), args.islands + late))
    first = names[: args.islands]
    own = common_flags(args, model)
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(links.linked(names, args.rate)) if args.network == "yes" else None
        fleet = make_fleet(args, own, lab)
        stack.callback(fleet.close)
        made = program([*own, f"--config.num_workers={args.islands}"])
        for name in names:
            fleet.slow_down(name, args.pace_ms)
        for name in first:
            fleet.start(name)
        with watching(str(fleet.folder / "roster"), made, args.folder / "views.jsonl") as watcher:
            fleet.wait_until(lambda: all(len(track(fleet, name).exchanges) for name in first), first)
            ready = time.time()
            print(f"all {len(first)} islands exchange after {ready - fleet.lives[0].began:.1f} s", flush=True)
            hitter = Hitter(fleet, lab, names[args.islands :], args.pace_ms, args.seed)
            events = happen(args, fleet, hitter)
        watcher.look()
        watcher.evaluate()
        record = Record(events, {name: track(fleet, name) for name in fleet.names()}, watcher, ready, time.time())
        findings = [last_mean(watcher), end_by_sigterm(fleet)]
    return report(args, fleet, record, findings)


def common_flags(args: argparse.Namespace, model: Sequence[str]) -> list[str]:
    """The flags of all islands. The run must not end before the storm."""
    seconds = 40 + sum(25 + args.calm for _ in args.planned)  # an estimate
    config, *more = model
    return [
        config,
        f"--timeout={args.timeout}",
        f"--config.steps={math.ceil(1.5 * seconds / (args.pace_ms / 1e3))}",
        "--config.log_every=50",
        "--config.checkpoint.every=50",
        f"--config.eval_every={NEVER}",  # an evaluation would count as a slow step
        *more,
    ]


def make_fleet(args: argparse.Namespace, words: Sequence[str], lab: links.Links | None) -> Fleet:
    variables = environment(args.folder)
    if lab is None:
        return Fleet(args.folder, words, variables, islands=args.islands)
    return Fleet(args.folder, words, variables, islands=args.islands, inside=lab.inside, address=lab.address)


def program(words: Sequence[str]) -> IslandProgram:
    """The program that the islands train, to evaluate it here. Ends this process with one line if it cannot load."""
    config = read_command_line(ISLAND, ["--name=judge", *words]).config
    return make_island_program(without_unread(make_request(config)))


def happen(args: argparse.Namespace, fleet: Fleet, hitter: Hitter) -> list[Event]:
    """Run the events one by one. Each starts when the victims of the last one are back and a calm period has passed."""
    time.sleep(faults.STOP_S)  # a calm period, for comparison
    for name in fleet.alive():
        fleet.keep(name)  # for islands that come back with an old checkpoint
    events: list[Event] = []
    for planned in args.planned:
        if any(life.code == 0 for life in fleet.lives):
            sys.exit("error: the run has ended before the storm: pass more steps, as `-- --config.steps=1000`.")
        event = hitter.bring(planned)
        events.append(event)
        until = time.time() + faults.PATIENCE_S
        time.sleep(max(0.0, event.at + faults.STOP_S - time.time()))
        while time.time() < until and set(event.victims) <= set(fleet.alive()) and not is_back(fleet, event):
            time.sleep(0.2)
        victims = ", ".join(event.victims)
        step, exchange = returns(event, {name: track(fleet, name) for name in event.victims})
        back = "" if math.isnan(step) else f"; back at its first step after {step:.1f} s, exchange {exchange:.1f} s"
        print(f"{len(events):3} of {len(args.planned)}: {event.fault}, {event.window}: {victims}{back}", flush=True)
        time.sleep(args.calm)
    return events


def is_back(fleet: Fleet, event: Event) -> bool:
    return all(
        not math.isinf(seconds) for seconds in returns(event, {name: track(fleet, name) for name in event.victims})
    )


def last_mean(watcher: Watcher) -> Finding:
    if not watcher.means:
        return Finding("no island has handed over its parameters for a mean", False)
    mean = watcher.means[-1]
    figures = f"loss {mean['loss']:.4f}, accuracy {mean['accuracy']:.4f}"
    return Finding(f"mean of all islands, at {mean['clock']:.0f} examples: {figures}", True)


def end_by_sigterm(fleet: Fleet) -> Finding:
    codes = set(fleet.end().values())
    return Finding(f"SIGTERM ended them with: {' '.join(sorted(map(str, codes)))}", codes == {processes.PREEMPTED})


# What is shown and kept


def report(args: argparse.Namespace, fleet: Fleet, record: Record, findings: Sequence[Finding]) -> int:
    """Write and print all results; returns the exit code."""
    events, tracks, watcher, ready, ended = record
    rows = [row_of(i, event, events, tracks, watcher.views, ready) for i, event in enumerate(events, 1)]
    csv_rows.append(args.folder / "events.csv", [{k: _text(v) for k, v in row.items()} for row in rows], list(rows[0]))
    if means := [{**mean, "at": mean["at"] - ready} for mean in watcher.means]:
        csv_rows.append(args.folder / "means.csv", means, list(means[0]))
    title = f"{args.islands} islands, {len(events)} faults, seed {args.seed}"
    draw(args.folder / "storm.png", events, tracks, watcher.means, fleet.lives[0].began, ended, title)
    print()
    print(as_table(SHOWN, [[_text(row[name]) for name in SHOWN] for row in rows]))
    print()
    for row in rows:
        print(f"{row['event']:3} {row['fault']}: {row['named']}")
    print()
    alone = by_themselves(fleet, events, ended)
    lost = [row for row in rows if math.isinf(row["back_to_step_s"]) or math.isinf(row["back_to_exchange_s"])]
    unnamed = [row["fault"] for row in rows if row["named"] == "no" or row["named_s"] > AFTER_S]
    _, last = watcher.views[-1]
    nothing = {name: {"due": 0, "exchanged": 0} for name in last}
    share = participation([(0.0, nothing), (1.0, last)], list(last), 0.0, 1.0)
    print(
        f"participation of the last lives: {share:.2f}"
        f"\nended without being hit: {', '.join(f'{life.name} with {life.code}' for life in alone) or 'none'}"
        f"\ndid not come back: {', '.join(row['victims'] for row in lost) or 'none'}"
        f"\nnot named within {AFTER_S:g} s: {', '.join(unnamed) or 'none'}"
    )
    for finding in findings:
        print(finding.text if finding.holds else f"NOT AS IT MUST BE: {finding.text}")
    print(machine())
    return int(bool(alone or lost) or not all(finding.holds for finding in findings))


def by_themselves(fleet: Fleet, events: Sequence[Event], ended: float) -> list[Life]:
    """Lives that ended without being hit. The others end after the storm, by SIGTERM."""

    def is_hit(life: Life) -> bool:
        when = [_when_killed(event) for event in events if life.name in event.victims]
        return life.code == -signal.SIGKILL and any(first <= (life.ended or 0.0) <= last for first, last in when)

    return [life for life in fleet.lives if life.ended is not None and life.ended < ended and not is_hit(life)]


def _when_killed(event: Event) -> tuple[float, float]:
    """The times between which an event may have ended a life."""
    if event.fault == faults.GONE:  # no new start says by when the process was dead
        return event.at, math.inf
    # A hit in the first exchange of a life follows the end of the life before it.
    return event.at - faults.PATIENCE_S, event.until + 1


def _text(value: Any) -> str:
    if isinstance(value, float):
        return "-" if math.isnan(value) else f"{value:.0f}" if abs(value) >= 1000 else f"{value:.4g}"
    return str(value)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
