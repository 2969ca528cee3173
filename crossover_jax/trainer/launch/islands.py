"""Runs islands, each a job of its own, and starts one again while the others go on."""

import collections
import contextlib
import hashlib
import itertools
import math
import os
import signal
import string
import time
from collections.abc import Iterator, Sequence

from crossover_jax.trainer.files.paths import URL
from crossover_jax.trainer.launch import failures
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.flags import replaced, value_of
from crossover_jax.trainer.launch.job import Job
from crossover_jax.trainer.launch.supervisor import POLL, ProcessGroup, Terminations, exit_code


def run_islands(job: Job, islands: int, *, restarts: int, grace: float) -> int:
    """Run islands like `job` until all have ended; returns the exit code of the first that stayed away, else 0."""
    workdir = _workdir(job.flags)
    if URL.match(workdir) and value_of(job.flags, "roster") is None:
        say(f"the islands find each other in {default_roster(workdir)}")
    alive: dict[str, ProcessGroup] = {}
    restarted: collections.Counter[str] = collections.Counter()
    first_failure = 0
    deadline = math.inf
    with Terminations() as terminations, contextlib.ExitStack() as groups:

        def start(name: str) -> None:
            alive[name] = groups.enter_context(ProcessGroup())
            island = job._replace(flags=island_flags(job.flags, name, islands))
            island.start(alive[name], jobs_on_host=islands)

        for name in itertools.islice(island_names(), islands):
            start(name)
        while alive:
            ended = [name for name, group in alive.items() if group.poll(grace=grace)]
            for name in ended:
                code = failures.code_of(failures.to_blame(alive.pop(name).first_failures))
                if failures.is_transient(code) and restarted[name] < restarts and not terminations.received:
                    restarted[name] += 1
                    say(f"island {name} {failures.how_it_ended(code)}; restart {restarted[name]} of {restarts}")
                    start(name)
                elif code:
                    first_failure = first_failure or code
                    if not terminations.received:
                        say(f"island {name} {failures.how_it_ended(code)}; the others go on")
            terminations.pass_on(alive.values())
            if terminations.received:
                deadline = min(deadline, time.monotonic() + grace)
            if time.monotonic() > deadline:
                for group in alive.values():
                    group.send_signal(signal.SIGKILL)
            time.sleep(POLL)
    return exit_code(first_failure)


def island_names() -> Iterator[str]:
    """Names that are valid in a certificate: a, b, ..., z, aa, ...

    >>> list(itertools.islice(island_names(), 28))[-3:]
    ['z', 'aa', 'ab']
    """
    for length in itertools.count(1):
        yield from map("".join, itertools.product(string.ascii_lowercase, repeat=length))


def island_flags(flags: Sequence[str], name: str, islands: int) -> list[str]:
    """The flags of one island, with its own folder below `--workdir`. Keeps a roster, keys and a number of workers.

    >>> island_flags(["--workdir=gs://bucket/run", "--roster=here"], "b", islands=2)
    ['--roster=here', '--workdir=gs://bucket/run/b', '--name=b', '--config.num_workers=2', '--plain_text']
    """
    workdir = _workdir(flags)
    own = {"workdir": os.path.join(workdir, name), "name": name}  # pathlib would take a slash from "gs://"
    if value_of(flags, "roster") is None:
        own["roster"] = default_roster(workdir)
    if value_of(flags, "config.num_workers") is None:
        own["config.num_workers"] = str(islands)
    if value_of(flags, "keys") is None:
        return [*replaced(flags, own), "--plain_text"]
    return replaced(flags, own)


def default_roster(workdir: str) -> str:
    """The roster's folder: beside the islands' own or, if those are in a bucket, on this machine.

    In a bucket no island could found the run. The roster knows whether the run has begun or ended, so the same URL
    gives the same folder at every launch.

    >>> default_roster("runs/a")
    'runs/a/roster'
    >>> default_roster("gs://bucket/a/") == default_roster("gs://bucket/a") != default_roster("gs://other/a")
    True
    """
    if not URL.match(workdir):
        return os.path.join(workdir, "roster")
    digest = hashlib.sha256(workdir.rstrip("/").encode()).hexdigest()
    return os.path.join("runs", f"roster-{digest[:12]}")


def _workdir(flags: Sequence[str]) -> str:
    workdir = value_of(flags, "workdir")
    assert workdir is not None
    return os.path.expanduser(workdir)
