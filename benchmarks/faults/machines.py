"""Machines that share no folder: each runs `crossover-jax train` in a folder of its own, and may be killed.

The processes are forks of one that has imported the trainer, since imports would take most of a short run.
"""

import ctypes
import multiprocessing
import multiprocessing.connection
import os
import pathlib
import resource
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import jax

from benchmarks.network.hosts import address
from crossover_jax.commands.exits import exit_at_once
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.cli import train as command
from crossover_jax.trainer.hooks import Step
from crossover_jax.trainer.launch.job import free_port
from crossover_jax.trainer.train import train

RUN = "run"
PRELOADED = ("crossover_jax.trainer.reporting.curves", "tensorboardX.event_file_writer", "grain", "flax.nnx")
# A student learns a teacher's noisy outputs, so the loss has a floor.
TASK = """
import jax, jax.numpy as jnp, numpy as np
from crossover_jax.trainer import Task

def make_task(config):
    rng, width = np.random.default_rng(0), config.model.options.width
    x = rng.normal(size=(4608, 32)).astype("f4")
    y = (np.tanh(x @ rng.normal(size=(32, 8)) / 6) + 0.3 * rng.normal(size=(4608, 8))).astype("f4")

    def init(key):
        return {"in": jax.random.normal(key, (32, width)) / 6, "out": jnp.zeros((width, 8))}

    def loss(variables, batch, key, train):
        outputs = jnp.tanh(batch[0] @ variables.params["in"]) @ variables.params["out"] / width**0.5
        return jnp.square(outputs - batch[1]).mean(-1)

    return Task(init=init, loss=loss, train_data=(x[512:], y[512:]), eval_data=(x[:512], y[:512]))
"""
FULL_BYTES = 2**15  # the largest file on a full disk: logs fit, and arrays do not


class Fault(NamedTuple):
    """What happens to one machine, `seconds` after its step `step`, or after its set-up has begun if that is 0."""

    kind: str  # "kill", "terminate", "kill in save", which waits for a save, or "full disk", which waits for its end
    step: int
    seconds: float = 0.0
    latest: int = 2  # a machine that is to be killed takes no more than so many further steps


class Ending(NamedTuple):
    """How the processes of one start have ended."""

    codes: list[int | None]
    outputs: list[str]


class Machines:
    """Machines that are named by numbers, below `folder`. `holders` are processes whose networks they take."""

    def __init__(self, folder: pathlib.Path, holders: Sequence[int] = ()):
        self.folder = folder
        self._holders = holders
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([__name__, *PRELOADED])

    def workdir(self, machine: int) -> pathlib.Path:
        return self.folder / f"machine{machine}" / RUN

    def steps(self, machine: int) -> list[int]:
        return checkpoints.steps(self.workdir(machine))

    def train(
        self,
        machines: Sequence[int],
        flags: Sequence[str],
        faults: Mapping[int, Fault] | None = None,
        *,
        grace: float = 10.0,
        devices: int = 1,
    ) -> Ending:
        """Train on these machines, in this order. Once one has ended, the others have `grace` seconds."""
        coordinator = f"{address(machines[0]) if self._holders else 'localhost'}:{free_port()}"
        processes, homes = [], [self.workdir(machine).parent for machine in machines]
        for index, (machine, home) in enumerate(zip(machines, homes, strict=True)):
            home.mkdir(parents=True, exist_ok=True)
            (home / "task.py").write_text(TASK)
            joining = [f"--coordinator={coordinator}", f"--num_processes={len(machines)}", f"--process_id={index}"]
            words = [f"--workdir={RUN}", *flags, *(joining if machines[1:] else [])]
            variables = {
                **os.environ,
                "XDG_STATE_HOME": str(home / "state"),
                "CROSSOVER_JAX_CACHE": str(home / "cache"),
            }
            if not self._holders:
                variables["JAX_COORDINATOR_BIND_ADDRESS"] = coordinator
            network = (self._holders[machine], address(machine)) if self._holders else None
            arguments = home, words, variables, devices, network, (faults or {}).get(machine)
            processes.append(self._context.Process(target=_run_machine, args=arguments))
        try:
            for process in processes:
                process.start()
            multiprocessing.connection.wait([process.sentinel for process in processes], timeout=900)
            deadline = time.monotonic() + grace
            for process in processes:
                process.join(max(0.0, deadline - time.monotonic()))
        finally:
            for process in processes:
                process.kill()
                process.join()
        return Ending([process.exitcode for process in processes], [(home / "output").read_text() for home in homes])


def _run_machine(
    home: pathlib.Path,
    words: list[str],
    variables: dict[str, str],
    devices: int,
    network: tuple[int, str] | None,
    fault: Fault | None,
) -> None:
    os.chdir(home)
    os.environ.update(variables)
    with open("output", "w") as output:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(output.fileno(), stream.fileno())
    if network is not None:
        _enter_network(*network)
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", devices)
    if fault is not None and fault.step == 0:
        threading.Thread(target=_strike, args=[fault], daemon=True).start()

    def on_step(step: Step) -> None:
        if fault is not None and step.number == fault.step:
            if fault.seconds or fault.kind == "kill in save":
                threading.Thread(target=_strike, args=[fault], daemon=True).start()
            else:
                _strike(fault)
        if fault is not None and fault.kind.startswith("kill") and step.number >= fault.step + fault.latest:
            threading.Event().wait()  # for the kill

    try:
        command.main(words, train=partial(train, on_step=on_step))
    except SystemExit as error:
        if not isinstance(error.code, int):
            print(error.code, file=sys.stderr)
        exit_at_once(error.code if isinstance(error.code, int) else 1)
    jax.distributed.shutdown()


def _enter_network(holder: int, name: str) -> None:
    """Enter a process's namespaces of network and host name. Gloo listens at the address of that name."""
    for kind in ("net", "uts"):
        with open(f"/proc/{holder}/ns/{kind}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), "setns has failed")
    socket.sethostname(name)


def _strike(fault: Fault) -> None:
    def is_ready() -> bool:
        if fault.step == 0:
            return "Gloo" in pathlib.Path("output").read_text()  # the processes have connected
        saving = [int(name.partition(".")[0]) for name in os.listdir(f"{RUN}/checkpoints") if "-tmp" in name]
        return {"kill in save": max(saving, default=0) >= fault.step, "full disk": not saving}.get(fault.kind, True)

    while not is_ready():
        time.sleep(0.001)
    time.sleep(fault.seconds)
    if fault.kind == "full disk":
        resource.setrlimit(resource.RLIMIT_FSIZE, (FULL_BYTES, FULL_BYTES))
    else:
        os.kill(os.getpid(), signal.SIGTERM if fault.kind == "terminate" else signal.SIGKILL)
