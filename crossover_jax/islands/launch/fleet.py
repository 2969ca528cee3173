"""Runs islands, and restarts a killed one while the others continue. It needs no optional package to do so."""

import collections
import contextlib
import itertools
import math
import signal
import string
import tempfile
import time
from collections.abc import Callable, Iterator

from crossover_jax.commands.parser import refuse
from crossover_jax.islands.network.keys import AUTHORITY, make_keys
from crossover_jax.trainer.launch import failures
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.supervisor import POLL_SECONDS, ProcessGroup, Terminations, exit_code

KEY_DAYS = 3000  # longer than any run; the keys are deleted at its end


def keep_running(
    start: Callable[[int, str, ProcessGroup], None],
    islands: int,
    *,
    restarts: int,
    grace: float,
    group_type: type[ProcessGroup] = ProcessGroup,
) -> int:
    """Start islands, restart those that are killed, and return the exit code of the first lasting failure.

    `start(index, name, group)` starts the processes of one island.
    """
    names = list(itertools.islice(island_names(), islands))
    alive: dict[str, ProcessGroup] = {}
    restarted: collections.Counter[str] = collections.Counter()
    first_failure = 0
    deadline = math.inf
    with Terminations() as terminations, contextlib.ExitStack() as groups:

        def begin(name: str) -> None:
            """Start an island in a new process group."""
            alive[name] = groups.enter_context(group_type())
            start(names.index(name), name, alive[name])

        for name in names:
            begin(name)
        while alive:
            ended = [name for name, group in alive.items() if group.poll(grace=grace)]
            for name in ended:
                code = failures.job_return_code(failures.find_root_failures(alive.pop(name).first_failures))
                if failures.is_transient(code) and restarted[name] < restarts and not terminations.received:
                    restarted[name] += 1
                    say(f"island {name} {failures.how_it_ended(code)}; restart {restarted[name]} of {restarts}")
                    begin(name)
                elif code:
                    first_failure = first_failure or code
                    if not terminations.received:
                        say(f"island {name} {failures.how_it_ended(code)}; the others go on")
            terminations.pass_on(alive.values())
            if terminations.received:
                deadline = min(deadline, time.monotonic() + grace)
            if time.monotonic() > deadline:
                deadline = math.inf
                for name, group in alive.items():
                    say(f"island {name} has not ended within {grace:g} s (--grace), and is killed")
                    group.send_signal(signal.SIGKILL)
            time.sleep(POLL_SECONDS)
    return exit_code(first_failure)


@contextlib.contextmanager
def temporary_keys(islands: int, plain_text: str) -> Iterator[str]:
    """Provide a private folder with keys for the islands, since other users of this machine reach the loopback too.

    `plain_text` is the setting that does without keys.
    """
    with tempfile.TemporaryDirectory(prefix="crossover-jax-keys-") as folder:
        try:
            make_keys(folder, itertools.islice(island_names(), islands), days=KEY_DAYS)
        except ValueError as error:
            refuse(f"error: {error} {plain_text} does without encryption.")
        print(f"launch: until they end, the islands have their keys in {folder}", flush=True)
        yield folder


def island_names() -> Iterator[str]:
    """Yield the names a, b, ..., z, aa, ..., which are valid in a certificate, without that of the authority.

    >>> list(itertools.islice(island_names(), 28))[-3:]
    ['z', 'aa', 'ab']
    >>> list(itertools.islice(island_names(), 79))[-2:]
    ['bz', 'cb']
    """
    for length in itertools.count(1):
        names = map("".join, itertools.product(string.ascii_lowercase, repeat=length))
        yield from (name for name in names if name != AUTHORITY)
