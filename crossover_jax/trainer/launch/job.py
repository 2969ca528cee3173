"""A job: the processes of one JAX runtime, on CPU devices of this machine."""

import os
import socket
import sys
from collections.abc import Sequence
from typing import NamedTuple

from crossover_jax.trainer.launch.supervisor import ProcessGroup

# Without -P, a folder `crossover_jax` in the working directory would take the place of this package.
PROGRAM = (sys.executable, "-P", "-m", "crossover_jax")


class Job(NamedTuple):
    """The flags and size of a training job. `program` is followed by the `subcommand`, and the flags."""

    flags: Sequence[str]
    processes: int
    devices: int  # per process
    program: Sequence[str] = PROGRAM
    subcommand: str = "train"

    def start(self, group: ProcessGroup, *, jobs_on_host: int = 1) -> None:
        """Start all processes in `group`, where they have the index of their `--process_id`."""
        port = free_port()
        variables = environment(self.devices)
        variables["LOCAL_WORLD_SIZE"] = str(jobs_on_host * self.processes)  # they share the cores for decoding
        variables["JAX_COORDINATOR_BIND_ADDRESS"] = f"localhost:{port}"  # by default, it listens on all interfaces
        for process_id in range(self.processes):
            line = command(
                self.flags, port, self.processes, process_id, program=self.program, subcommand=self.subcommand
            )
            group.start(line, env=variables)


def command(
    flags: Sequence[str],
    port: int,
    num_processes: int,
    process_id: int,
    *,
    program: Sequence[str] = PROGRAM,
    subcommand: str = "train",
) -> list[str]:
    """Build the command line of one process of a job.

    A job of one process turns distributed JAX off, so that it does not connect to other Slurm tasks.
    """
    if num_processes == 1:
        return [*program, subcommand, *flags, "--distributed=no"]
    join_flags = [f"--coordinator=localhost:{port}", f"--num_processes={num_processes}", f"--process_id={process_id}"]
    return [*program, subcommand, *flags, *join_flags]


def environment(devices: int) -> dict[str, str]:
    """Return the environment of a child process with `devices` CPU devices and this process's import path."""
    # Only `sys.path[0]` depends on how Python was started. It is the repository if the package is not installed.
    import_paths = [os.path.abspath(sys.path[0])]
    if os.environ.get("PYTHONPATH"):
        import_paths.append(os.environ["PYTHONPATH"])
    return {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(import_paths),
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_CPU_DEVICES": str(devices),
    }


def free_port() -> int:
    """A port that is currently free."""
    with socket.socket() as listener:
        listener.bind(("localhost", 0))
        return listener.getsockname()[1]
