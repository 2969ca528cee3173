"""The command of each host in each arm, and its run in the laboratory."""

import pathlib
import shutil
import sys
from collections.abc import Sequence

from benchmarks.headline import killing
from benchmarks.headline.inputs import ISLANDS
from benchmarks.headline.settings import HOSTS, PORT, Settings
from benchmarks.network import hosts

ROOT = pathlib.Path(__file__).parents[2]
IN_TORCH = ("ddp", "powersgd")
EXCHANGES = {  # a narrow wire carries differences to the first adapter
    "islands": ["--config.crossover.wire=int4"],
    "mesh": ["--config.crossover.wire=int4", "--config.crossover.stream=4"],
    "alone": ["--config.algorithm=alone"],
}
FIRST_HOST = f"{hosts.address(0)}:{PORT}"
KILLED_HOST = HOSTS - 1
# One thread computes on each host, in XLA as in PyTorch: the hosts are more than the cores.
ENV = {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1", "NPROC": "1", "OMP_NUM_THREADS": "1"}
ENV |= {"GLOO_SOCKET_IFNAME": "eth0", "HF_HUB_OFFLINE": "1", "PYTHONPATH": str(ROOT)}
START_UP = 900  # seconds that an arm may take, besides those for its steps
LONGEST_STEP = 60


def run(arm: str, settings: Settings, peer: str, flags: Sequence[str]) -> None:
    """Train from the beginning, in the arm's folder. `flags` go to the trainer. Raises `RuntimeError`."""
    folder = settings.workdir / arm
    if folder.exists():
        shutil.rmtree(folder)
    folder.mkdir()
    if arm in IN_TORCH:
        commands = [[*_module("in_torch", folder, host, peer), arm, hosts.address(0)] for host in range(HOSTS)]
    elif arm == "islands":
        commands = [[*_island(settings, folder, host), *EXCHANGES[arm], *flags] for host in range(HOSTS)]
    else:
        commands = [[*_worker(settings, folder, host), *EXCHANGES[arm], *flags] for host in range(HOSTS)]
    # As in the launch files, an island that comes back reads its programs from the cache.
    env = ENV | {"JAX_COMPILATION_CACHE_DIR": str(folder / "compiled")}
    env["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    hosts.run(commands, rate=settings.rate, env=env, timeout=START_UP + LONGEST_STEP * settings.steps)


def _module(name: str, folder: pathlib.Path, host: int, python: str = sys.executable) -> list[str]:
    return [python, "-m", f"benchmarks.headline.{name}", str(folder), str(host)]


def _config(settings: Settings) -> list[str]:
    return ["--config=finetune", *(f"--config.{key}={value}" for key, value in settings.config_keys().items())]


def _worker(settings: Settings, folder: pathlib.Path, host: int) -> list[str]:
    return [
        *_module("in_jax", folder, host),
        "train",
        *_config(settings),
        "--task=benchmarks.headline.mesh_task",
        f"--config.dataset.data_dir={settings.rows}",
        f"--config.log_every={settings.steps}",  # a row of metrics makes all hosts wait for each other
        f"--workdir={folder / 'run'}",
        f"--coordinator={FIRST_HOST}",
        f"--num_processes={HOSTS}",
        f"--process_id={host}",
    ]


def _island(settings: Settings, folder: pathlib.Path, host: int) -> list[str]:
    command = [
        *_module("in_jax", folder, host),
        "island",
        *_config(settings),
        f"--data={settings.texts[host]}",
        f"--workdir={folder / ISLANDS[host]}",
        f"--step_log={killing.step_log(folder, host)}",
        f"--keys={settings.keys}",
        f"--name={ISLANDS[host]}",
        f"--bind={hosts.address(host)}:{PORT}",
        f"--join={FIRST_HOST}" if host else "--found",
    ]
    if host == KILLED_HOST:
        return [*_module("killing", folder, host), *command]
    return command
