"""`pytest --turn=commit` keeps CI short: heavy cases take turns, and the commit decides whose turn it is.

A case is heavy if `durations.txt` lists it, so a new case runs every time until `make durations` has timed it. These
heavy cases run in every turn: those that `always.txt` lists, compilations for GPUs, and recently changed files.
"""

import collections
import subprocess

from tests.slowest_files import sum_durations
from tests.tiers import ROOT, read_prefixes

NUM_TURNS = 4
HEAVY_SECONDS = 1.0
RECENT_COMMITS = 50
DURATIONS = ROOT / "tests" / "durations.txt"
ALWAYS = read_prefixes("always.txt")


def pytest_addoption(parser):
    turns = ["all", "commit", *map(str, range(NUM_TURNS))]
    parser.addoption("--turn", choices=turns, default="all", help="which part of the heavy cases runs")
    parser.addoption("--store-durations", action="store_true", help="write this run's heavy cases to durations.txt")


def git(*words):
    """Return the output of a command, which is empty outside a clone."""
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()


def find_turn(config):
    """Return the number of this run's turn, or None if all cases run."""
    turn = config.getoption("turn")
    if turn == "commit" and (commit := git("rev-parse", "--verify", "--quiet", "HEAD")):
        return int(commit, 16) % NUM_TURNS
    return int(turn) if turn.isdigit() else None


def find_changed_files():
    """Return the files changed by recent commits, or not yet committed. All ran when the durations were stored."""
    timed = git("log", "-1", "--format=%H", "--", DURATIONS)
    committed = git("log", f"-{RECENT_COMMITS}", "--name-only", "--format=", f"{timed}..HEAD")
    return {*committed.split(), *git("diff", "--name-only", "HEAD").split()}


def read_durations():
    lines = (line.partition(" ") for line in DURATIONS.read_text().splitlines())
    return {case: float(seconds) for seconds, _, case in lines}


def file_of(case):
    return case.partition("::")[0]


def assign_turns(durations):
    """Return a turn for each case, so that turns take equally long. A file's cases share programs, and so a turn.

    >>> assign_turns({"a::1": 5.0, "a::2": 4.0, "b::1": 8.0, "c::1": 7.0, "d::1": 2.0, "e::1": 1.0})
    {'a::1': 0, 'a::2': 0, 'b::1': 1, 'c::1': 2, 'd::1': 3, 'e::1': 3}
    """
    files = collections.Counter()
    for case, seconds in durations.items():
        files[file_of(case)] += seconds
    loads, turns = [0.0] * NUM_TURNS, {}
    for file, seconds in files.most_common():
        turns[file] = loads.index(min(loads))
        loads[turns[file]] += seconds
    return {case: turns[file_of(case)] for case in durations}


def pytest_collection_modifyitems(config, items):
    turn = find_turn(config)
    if turn is None:
        return
    turns = assign_turns({case: seconds for case, seconds in read_durations().items() if not case.startswith(ALWAYS)})
    changed = find_changed_files()

    def runs(item):
        is_its_turn = turns.get(item.nodeid, turn) == turn
        return is_its_turn or file_of(item.nodeid) in changed or item.get_closest_marker("gpus")

    config.hook.pytest_deselected(items=[item for item in items if not runs(item)])
    items[:] = filter(runs, items)


def pytest_terminal_summary(terminalreporter, config):
    if (turn := find_turn(config)) is not None:
        command = f"git checkout {git('rev-parse', '--short', 'HEAD')} && make test-rest TURN={turn}"
        terminalreporter.write_line(f"Heavy cases take turns. `{command}` repeats this run; TURN=all runs them all.")
    if config.getoption("store_durations"):
        seconds = sum_durations(terminalreporter)
        heavy = sorted(case for case in seconds if seconds[case] >= HEAVY_SECONDS)
        DURATIONS.write_text("".join(f"{seconds[case]:.0f} {case}\n" for case in heavy))
