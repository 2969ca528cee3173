"""Compile a run for GPUs or TPUs, without them; report whether it fits and what it sends.

    crossover-jax preflight --model=Qwen/Qwen3-8B --data=chat.jsonl --topology=h100:4x8
    crossover-jax preflight --config=fashion_mnist --topology=v5e:2x4 --num_slices=4

Compiling for GPUs needs the extra `preflight-gpu`, and for TPUs `preflight`. `--platform=cpu --num_devices=8` compiles
for CPU devices; `--platform=gpu` for the GPUs of this machine. Exit code 0: fits; 2: does not fit; 1: anything else.
"""

import contextlib
import json
import math
import os
import pathlib
import sys
from collections import Counter
from functools import partial
from typing import Any

from crossover_jax.trainer.quoting import for_terminal

os.environ.setdefault("ALLOW_MULTIPLE_LIBTPU_LOAD", "1")
if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[2])

import jax
import ml_collections
from absl import app

from crossover_jax.commands import training
from crossover_jax.trainer import data, processes, tasks
from crossover_jax.trainer.cli import flags
from crossover_jax.trainer.core.optimizer_use import with_used_optimizer
from crossover_jax.trainer.core.program import steps_of
from crossover_jax.trainer.core.sent_bytes import traffic_of
from crossover_jax.trainer.data.speed import images_per_core_second
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.hardware.cluster import Cluster, cluster_of
from crossover_jax.trainer.hardware.memory import available_memory, bytes_per_chip, num_bytes
from crossover_jax.trainer.hardware.selection import select_devices
from crossover_jax.trainer.islands.program import check_island_settings
from crossover_jax.trainer.models.language.target import planning
from crossover_jax.trainer.planning import storage, verdicts
from crossover_jax.trainer.planning.admission import make_fitted_task
from crossover_jax.trainer.planning.devices import usable_devices
from crossover_jax.trainer.planning.fitting import fit_to_sites, fit_to_text
from crossover_jax.trainer.planning.layout import KEYS, choose_sizes
from crossover_jax.trainer.planning.programs import AbstractRun, DoesNotFit, exchange, of_compiled, of_evaluation  # noqa: F401  # for callers
from crossover_jax.trainer.planning.table import as_table
from crossover_jax.trainer.settings.effects import report_settings
from crossover_jax.trainer.settings.link import name_flag
from crossover_jax.trainer.settings.resolve import resolve
from crossover_jax.trainer.task import language_model_of

PLATFORM = flags.define(training.PLATFORM)
TOPOLOGY = flags.define(training.TOPOLOGY)
NUM_SLICES = flags.define(training.NUM_SLICES)
NUM_DEVICES = flags.define(training.NUM_DEVICES)
EXCHANGE_ONLY = flags.define(training.EXCHANGE_ONLY)
STEP_TIME = flags.define(training.STEP_TIME)
JSON = flags.define(training.JSON)
AS_ISLAND = flags.define(training.AS_ISLAND)


def preflight(
    config: ml_collections.ConfigDict,
    devices: list[jax.Device],
    *,
    exchange_only: bool = False,
    step_time: float | None = None,
    island: bool = False,
) -> dict[str, Any]:
    """Memory and traffic of a run's compiled programs, and the verdict `fits`, as plain data; sizes in bytes.

    Args:
      config: as `train` takes it. Its open keys get the values that `train` would choose on these devices.
      devices: real ones, or such as `hardware.compile_only.gpu_devices` describes.
      exchange_only: compile one round of the exchange, and nothing else.
      step_time: seconds; also count the cores that read a step's data in that time.
      island: the devices are those of one island.

    Raises:
      DoesNotFit: if the state alone is too large, or the compiler refuses a program.
      ValueError: for settings that do not fit together.
    """
    if island and exchange_only:
        raise ValueError("--exchange_only must be left out with --island, whose exchange is no compiled program.")
    if not island:
        devices = usable_devices(config, devices)
    cluster = cluster_of(devices, available_memory(devices[0]), is_island=island)
    config = resolve(config, choose_sizes=partial(choose_sizes, cluster=cluster))
    if island:
        check_island_settings(config)
    is_builtin = tasks.kind_of(config).has_named_data
    if step_time is not None and not is_builtin:
        raise ValueError(f"--step_time must be left out with --task or --data, got {step_time}: it times our own sets.")
    if step_time is not None and not 0 < step_time < math.inf:
        raise ValueError(f"--step_time must be a positive number of seconds, got {step_time}.")
    config = fit_to_text(fit_to_sites(config, cluster), cluster)
    with planning(cluster.target):  # the shapes of a user's examples are found by reading them
        config, task = make_fitted_task(config, cluster, with_data=not is_builtin)
    config = with_used_optimizer(config, task)
    num_steps = (config.steps or 1000) if is_builtin else steps_of(config, task.train_data)
    run = AbstractRun(config, task, devices, num_steps=num_steps, is_island=island)
    report_settings(config, task, run.program.shapes.params, num_steps=config.steps, is_island=island)
    findings = _from_shapes(config, run, cluster)
    if not island and not exchange_only and config.num_workers > 1:
        findings["sent"] = _sent_bytes(run, num_steps, has_data=not is_builtin)
    if config.link is not None:
        processes.say(
            "note: `train` chooses the exchange for --link by timing a step; this is the config's own exchange"
        )
    if not island:
        name_flag(config, task, cluster.num_hosts)
    if step_time is not None:
        findings["input"] = cores_for_input(config, task.train_data, devices, step_time)
    try:
        if not exchange_only:
            verdicts.require_room_for_state(bytes_per_chip((run.state, run.frozen)), cluster)
        findings["exchange"] = run.compile_exchange()
        if not exchange_only:
            findings |= run.compile_phases()
    except DoesNotFit as error:
        findings |= verdicts.refusal(str(error), config, task, cluster)._asdict()
        raise DoesNotFit(f"{error}\n{as_table(findings)}", findings) from None
    return findings | verdicts.judge(findings, config, task, cluster)._asdict()


def _from_shapes(config: ml_collections.ConfigDict, run: AbstractRun, cluster: Cluster) -> dict[str, Any]:
    findings = {
        "devices": cluster.num_devices,
        "platform": cluster.target.platform,
        "device_kind": cluster.device_kind,
        "workers": config.num_workers,
        "island": cluster.is_island,
        "inside": {name: size for name, size in run.mesh.shape.items() if name != "worker"},
        "layout": {key: config[key] for key in KEYS},
        "memory_bytes_per_chip": cluster.pool_bytes,
        "model_bytes": num_bytes(run.program.shapes.params),
        "parameter_bytes_per_chip": bytes_per_chip(run.state.params),
        "optimizer_bytes_per_chip": bytes_per_chip(run.state.algorithm),
        "batch_bytes_per_chip": bytes_per_chip(run.batch),
        "host_bytes": storage.host_bytes(run, cluster),
        "save_bytes": storage.save_bytes(run, cluster),
        "checkpoint_bytes": storage.checkpoint_bytes(run),
    }
    if model := language_model_of(run.program.task):
        findings["attention"] = model.kernel
    if run.frozen is not None:
        findings["frozen_bytes_per_chip"] = bytes_per_chip(run.frozen)
    if cluster.is_island:
        findings["island_bytes_per_chip"] = run.island_bytes
    return findings


def _sent_bytes(run: AbstractRun, num_steps: int, *, has_data: bool) -> dict[str, float]:
    """What a worker sends to the others. The totals, with the keys of a run's last row, need the length of the data."""
    traffic = traffic_of(run.config, run.program, run.evaluator, num_steps)
    sent = {"per_step": float(traffic.exchange.mean()), "per_evaluation": float(traffic.evaluation)}
    if has_data:
        totals = traffic.of_run(run.config, len(run.program.task.train_data) / run.config.batch_size)
        sent |= {key: size for key, size in totals.items() if key.startswith("sent_bytes/")}
    return sent


def cores_for_input(
    config: ml_collections.ConfigDict, dataset: data.Dataset, devices: list[jax.Device], step_time: float
) -> dict[str, Any]:
    """How many cores like this machine's decode a host's examples within `step_time` seconds."""
    chips = max(Counter(device.process_index for device in devices).values())
    share = max(chips, config.inner.tensor) / len(devices)  # all chips along "tensor" need the same examples
    per_second = config.batch_size * share / step_time
    found = {"chips_per_host": chips, "examples_per_second": per_second, "examples_per_core_second": None, "cores": 1}
    if dataset.mean and dataset.pad is None:  # images that are too large for memory
        height, width, _ = dataset.image_shape
        per_core = images_per_core_second((height, width))
        found |= {"examples_per_core_second": per_core, "cores": math.ceil(per_second / per_core)}
    return found


def devices_of_flags() -> list[jax.Device]:
    """The devices that the flags describe. Raises `ValueError` if they ask for more than exist."""
    config = flags.CONFIG.value
    num_workers = 1 if AS_ISLAND.value else config.num_workers or 1
    return select_devices(
        PLATFORM.value,
        TOPOLOGY.value,
        num_slices=NUM_SLICES.value,
        num_devices=NUM_DEVICES.value,
        num_cpu_devices=num_workers * config.inner.fsdp * config.inner.tensor,
    )


def main(argv: list[str]) -> None:
    del argv
    try:
        # With --json, the standard output has nothing else.
        with contextlib.redirect_stdout(sys.stderr if JSON.value else sys.stdout):
            findings = preflight(
                flags.CONFIG.value,
                devices_of_flags(),
                exchange_only=EXCHANGE_ONLY.value,
                step_time=STEP_TIME.value,
                island=AS_ISLAND.value,
            )
    except DoesNotFit as error:
        findings = error.findings
    except (ValueError, RuntimeError, OSError, BucketError, data.DataMissing) as error:
        sys.exit(for_terminal(f"error: {error}"))
    print(json.dumps(findings) if JSON.value else as_table(findings), flush=True)
    verdict = verdicts.Verdict(**{key: findings[key] for key in verdicts.Verdict._fields})
    if verdict.fits is False:
        print(verdict, file=sys.stderr)
        sys.exit(2)
    if not JSON.value:
        print(verdict)


if __name__ == "__main__":
    app.run(main, flags_parser=flags.parse_flags)
