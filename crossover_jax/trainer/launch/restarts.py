"""Runs one job, and restarts all its processes after a transient failure."""

import time

from crossover_jax.trainer.launch import failures, shrinking
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.job import Job
from crossover_jax.trainer.launch.supervisor import POLL_SECONDS, ProcessGroup, Terminations, exit_code


def run_with_restarts(job: Job, *, restarts: int, grace: float, shape: shrinking.Shape | None = None) -> int:
    """Run a job, restart it after kills and preemptions, and return its last exit code.

    Given its `shape`, the job restarts without the killed processes.
    """
    restart = 0
    with Terminations() as terminations:
        while True:
            blamed = run(job, grace, terminations)
            code = failures.job_return_code(blamed)
            if terminations.received or restart >= restarts or not failures.is_transient(code):
                return exit_code(code)
            restart += 1
            note = f"{failures.describe_failure(blamed)}; restart {restart} of {restarts}"
            if shape is not None and failures.was_killed(code):
                shape = shrinking.with_batch_of_run(shape, job)
                smaller = shrinking.shrunk(shape, dead=len(blamed))
                if smaller is None:
                    say(f"{failures.describe_failure(blamed)}; nothing is left that could train")
                    return exit_code(code)
                note += f" with {shrinking.describe_shrinking(shape, smaller, dead=len(blamed))}"
                shape = smaller
                job = shrinking.resize_job(job, shape)
            say(note)


def run(job: Job, grace: float, terminations: Terminations) -> dict[int, int]:
    """Run the job once; returns the return codes of the processes to blame for its failure, by process."""
    with ProcessGroup() as group:
        job.start(group)
        while not group.poll(grace=grace):
            terminations.pass_on([group])
            time.sleep(POLL_SECONDS)
    return failures.find_root_failures(group.first_failures)
