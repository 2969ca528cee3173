"""Interprets return codes: which process caused a failure, whether a restart may help, and how to describe it.

As in `subprocess`, a negative code is the signal that killed the process. `failed` and `blamed` map process indices to
return codes.
"""

import signal
import sys
from collections.abc import Mapping

from crossover_jax.trainer.launch.supervisor import exit_code

PREEMPTED = 75  # as in trainer/processes/preemption.py, which the launcher need not import


def find_root_failures(failed: Mapping[int, int]) -> dict[int, int]:
    """Select, of processes that failed together, those whose failure was not caused by the others.

    A process that loses a peer ends with an error or aborts; JAX aborts when its coordinator is gone.

    >>> find_root_failures({0: -6, 1: -9, 2: 1})
    {1: -9}
    >>> find_root_failures({0: 1, 1: -6})
    {0: 1}
    """
    for likely in (was_killed, is_preempted, is_error):
        if found := {i: code for i, code in failed.items() if likely(code)}:
            return found
    return dict(failed)


def job_return_code(blamed: Mapping[int, int]) -> int:
    """Return a job's return code: that of the first process that caused its failure, else 0."""
    return next(iter(blamed.values()), 0)


def was_killed(code: int) -> bool:
    """Whether a signal ended the process. An abort does not count: the process ended itself, and would do so again."""
    return code < 0 and code != -signal.SIGABRT


def is_preempted(code: int) -> bool:
    """Whether the process wrote a checkpoint and ended because it got SIGTERM."""
    return code == PREEMPTED


def is_error(code: int) -> bool:
    """Whether the process reported an error."""
    return code > 0


def is_transient(code: int) -> bool:
    """Whether a rerun of the same command may succeed."""
    killed_behind_shell = exit_code(-signal.SIGKILL), exit_code(-signal.SIGTERM)
    return code < 0 or is_preempted(code) or code in killed_behind_shell


def how_it_ended(code: int) -> str:
    """Describe a return code in words, such as "was killed by SIGKILL".

    >>> how_it_ended(-9), how_it_ended(75), how_it_ended(1)
    ('was killed by SIGKILL', 'was preempted', 'ended with 1')
    """
    if code < 0:
        return f"was killed by {_signal_name(-code)}"
    if is_preempted(code):
        return "was preempted"
    return f"ended with {code}"


def describe_failure(blamed: Mapping[int, int]) -> str:
    """Describe in a sentence which processes of a job failed, and how.

    >>> describe_failure({1: -9, 2: -9})
    'processes 1, 2 were killed by SIGKILL'
    >>> describe_failure({0: 75, 1: 75})
    'the job was preempted'
    >>> describe_failure({1: 137})
    'process 1 ended with 137'
    """
    code = job_return_code(blamed)
    if is_preempted(code):
        return "the job was preempted"
    who = ", ".join(map(str, blamed))
    if len(blamed) == 1:
        return f"process {who} {how_it_ended(code)}"
    if code > 0:
        return f"processes {who} {how_it_ended(code)}"
    names = dict.fromkeys(_signal_name(-own) for own in blamed.values())
    return f"processes {who} were killed by {', '.join(names)}"


def say(message: str) -> None:
    """Print to stderr, so that it is separate from the output of the processes."""
    print(f"launch: {message}", file=sys.stderr, flush=True)


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # real-time signals have no names
        return f"signal {number}"
