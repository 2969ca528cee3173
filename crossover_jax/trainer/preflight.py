"""Compile a run for GPUs or TPUs, without them; report whether it fits and what it sends.

    crossover-jax preflight --model=Qwen/Qwen3-8B --data=chat.jsonl --topology=h100:4x8
    crossover-jax preflight --config=fashion_mnist --topology=v5e:2x4 --num_slices=4

Compiling for GPUs needs the extra `preflight-gpu`, and for TPUs `preflight`. `--platform=cpu --num_devices=8` compiles
for CPU devices; `--platform=gpu` for the GPUs of this machine. Exit code 0: fits; 2: does not fit; 1: anything else.
"""

import argparse
import contextlib
import json
import math
import os
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from ml_collections import ConfigDict

from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.settings.request import make_request

os.environ.setdefault("ALLOW_MULTIPLE_LIBTPU_LOAD", "1")

import jax

from crossover_jax.commands import training
from crossover_jax.trainer import data, processes, tasks
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.core.sent_bytes import count_traffic
from crossover_jax.trainer.data.speed import images_per_core_second
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.hardware.cluster import Cluster, summarize_devices
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import available_memory, bytes_per_chip, num_bytes
from crossover_jax.trainer.hardware.selection import select_devices
from crossover_jax.trainer.planning import storage, verdicts
from crossover_jax.trainer.planning.programs import AbstractRun, DoesNotFit
from crossover_jax.trainer.planning.table import as_table
from crossover_jax.trainer.settings.devices import usable_devices
from crossover_jax.trainer.settings.effects import report_settings
from crossover_jax.trainer.settings.layout import KEYS
from crossover_jax.trainer.settings.link import suggest_link_flag
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.resolve import resolve
from crossover_jax.trainer.task import Task, get_language_model


def preflight(
    config: ConfigDict,
    devices: list[jax.Device],
    *,
    exchange_only: bool = False,
    step_time: float | None = None,
    host_memory_gib: float | None = None,
    storage_mb_per_s: float = training.STORAGE_MB_PER_S.default,
) -> dict[str, Any]:
    """Compile a run without training, and return its memory, traffic and the verdict `fits` as a dict.

    Sizes are in bytes. The FLOP count includes the body of a loop of unknown length once, so it omits most of a
    language model's attention.

    Args:
      config: as `train` takes it. Automatic settings get the values that `train` would choose on these devices.
      devices: real devices, or compile-only ones such as those of `hardware.compile_only.gpu_devices`.
      exchange_only: compile one round of the exchange, and nothing else.
      step_time: seconds per step, to estimate the CPU cores for the input pipeline.
      host_memory_gib: of each host. None: only the devices decide the verdict.
      storage_mb_per_s: how fast all hosts together write a checkpoint.

    Raises:
      DoesNotFit: if the state alone is too large, or the compiler refuses a program.
      ValueError: for settings that do not fit together.
    """
    check_numbers(step_time, host_memory_gib, storage_mb_per_s)
    request = make_request(with_arguments(config))
    check_step_time(request, step_time, "our own sets")
    run, plan, cluster = _plan_run(request, devices)
    task = run.program.task
    report_settings(plan, task, run.program.shapes.params, num_steps=plan.steps)
    findings = static_findings(plan, run, cluster)
    if not exchange_only and plan.num_workers > 1:
        findings["sent"] = _sent_bytes(run, has_data=not tasks.get_task_kind(plan).has_named_data)
    if plan.link is not None:
        processes.say(
            "note: `train` chooses the exchange for --link by timing a step; this is the config's own exchange"
        )
    suggest_link_flag(plan, task, cluster.num_hosts)
    if step_time is not None:
        findings["input"] = cores_for_input(plan, task.train_data, run.devices, step_time)
    refusal = None
    try:
        if not exchange_only:
            verdicts.require_room_for_state(bytes_per_chip((run.state, run.frozen)), cluster)
        findings["exchange"] = run.compile_exchange()
        if not exchange_only:
            findings |= run.compile_phases()
            warn_of_waits(findings["step"]["overlap"])
        verdict = verdicts.judge(findings, plan, task, cluster)
    except DoesNotFit as error:
        refusal = str(error)
        verdict = verdicts.refusal(refusal, plan, task, cluster)
    findings = conclude(findings | storage.estimate_for_mesh(run, cluster), verdict, host_memory_gib, storage_mb_per_s)
    if refusal is not None:
        raise DoesNotFit(f"{refusal}\n{as_table(findings)}", findings)
    return findings


def conclude(
    findings: dict[str, Any], verdict: verdicts.Verdict, host_memory_gib: float | None, storage_mb_per_s: float
) -> dict[str, Any]:
    """Complete the findings by the time of a save, and by the verdict on devices and hosts."""
    verdict = verdicts.with_host(verdict, findings["host_bytes"], host_memory_gib and host_memory_gib * GIB)
    return findings | {"save_seconds": findings["checkpoint_bytes"] / (1e6 * storage_mb_per_s)} | verdict._asdict()


def make_abstract_run(config: ConfigDict, devices: list[jax.Device]) -> AbstractRun:
    """Return the programs that `train` would run on these devices, without compiling them."""
    return _plan_run(make_request(with_arguments(config)), devices)[0]


def _plan_run(config: Plan, devices: list[jax.Device]) -> tuple[AbstractRun, Plan, Cluster]:
    """Choose the settings that training would use on these devices, and build the run from shapes alone."""
    devices = usable_devices(config, devices)
    cluster = make_cluster(devices)
    config, task, _ = resolve(config, cluster, None)
    return AbstractRun(config, task, devices, num_steps=assume_steps(config, task)), config, cluster


def make_cluster(devices: Sequence[jax.Device]) -> Cluster:
    """Summarize real or compile-only devices, with the memory that a run could use."""
    return summarize_devices(devices, available_memory(devices[0]))


def assume_steps(config: Plan, task: Task) -> int:
    """Return the run's length, or any length if that depends on a named data set, which is not read."""
    if tasks.get_task_kind(config).has_named_data:
        return config.steps or 1000
    return count_steps(config, task.train_data)


def check_numbers(step_time: float | None, host_memory_gib: float | None, storage_mb_per_s: float) -> None:
    """Raise `ValueError` for a number that is not positive."""
    require_positive("--step_time", "seconds", step_time)
    require_positive("--host_memory_gib", "GiB", host_memory_gib)
    require_positive("--storage_mb_per_s", "MB per second", storage_mb_per_s)


def check_step_time(config: Plan, step_time: float | None, timed: str) -> None:
    """Raise `ValueError` for a `step_time` with data whose input pipeline cannot be `timed`."""
    if step_time is not None and not tasks.get_task_kind(config).has_named_data:
        raise ValueError(f"--step_time must be left out with --task or --data, got {step_time}: it times {timed}.")


def warn_of_waits(overlap: dict[str, Any] | None) -> None:
    """Warn if the compiled step's own collectives may have to wait for messages between workers."""
    if overlap and overlap["queued"]:
        processes.say(
            f"WARNING: the gradient waits for {overlap['queued']} of {overlap['messages']} messages, because it "
            "launches a collective behind them. docs/overlap.md says how to send them as one."
        )
    if overlap and overlap["own_permutes"]:
        processes.say(
            f"WARNING: the step has {overlap['own_permutes']} permutes of its own, as ring attention does. XLA gives "
            "all permutes one communicator, so these may wait for the exchange: time a run against --algorithm=alone."
        )


def require_positive(flag: str, unit: str, value: float | None) -> None:
    """Raise `ValueError` unless a flag's value is None, or positive and finite."""
    if value is not None and not 0 < value < math.inf:
        raise ValueError(f"{flag} must be a positive number of {unit}, got {value}.")


def static_findings(config: Plan, run: AbstractRun, cluster: Cluster) -> dict[str, Any]:
    """Collect the results that need no compilation: devices, layout and the state's bytes per chip."""
    findings = {
        "devices": cluster.num_devices,
        "platform": cluster.target.platform,
        "device_kind": cluster.device_kind,
        "workers": config.num_workers,
        "inside": {name: size for name, size in run.mesh.shape.items() if name != "worker"},
        "layout": {key: config[key] for key in KEYS},
        "memory_bytes_per_chip": cluster.pool_bytes,
        "model_bytes": num_bytes(run.program.shapes.params),
        "parameter_bytes_per_chip": bytes_per_chip(run.state.params),
        "optimizer_bytes_per_chip": bytes_per_chip(run.state.algorithm),
        "batch_bytes_per_chip": bytes_per_chip(run.batch),
    }
    if model := get_language_model(run.program.task):
        findings["attention"] = model.kernel
    if run.frozen is not None:
        findings["frozen_bytes_per_chip"] = bytes_per_chip(run.frozen)
    return findings


def _sent_bytes(run: AbstractRun, *, has_data: bool) -> dict[str, float]:
    """Compute the bytes that a worker sends per step, per evaluation and, given the data, in the whole run."""
    traffic = count_traffic(run.config, run.program, run.evaluator, run.num_steps)
    sent = {"per_step": float(traffic.exchange.mean()), "per_evaluation": float(traffic.evaluation)}
    if has_data:
        totals = traffic.of_run(run.config, len(run.program.task.train_data) / run.config.batch_size)
        sent |= {key: size for key, size in totals.items() if key.startswith("sent_bytes/")}
    return sent


def cores_for_input(config: Plan, dataset: data.Dataset, devices: list[jax.Device], step_time: float) -> dict[str, Any]:
    """Estimate how many CPU cores a host needs to decode its examples within `step_time` seconds."""
    chips = max(Counter(device.process_index for device in devices).values())
    share = max(chips, config.inner.tensor) / len(devices)  # all chips along "tensor" need the same examples
    per_second = config.batch_size * share / step_time
    estimate = {
        "chips_per_host": chips,
        "examples_per_second": per_second,
        "examples_per_core_second": None,
        "cores": 1,
    }
    # Only image datasets have a `mean`. Those without `pad` are too large for memory, and are decoded on the fly.
    if dataset.mean and dataset.pad is None:
        height, width, _ = dataset.image_shape
        per_core = images_per_core_second((height, width))
        estimate |= {"examples_per_core_second": per_core, "cores": math.ceil(per_second / per_core)}
    return estimate


def devices_of_flags(args: argparse.Namespace, config: Plan) -> list[jax.Device]:
    """The devices that the flags describe. Raises `ValueError` if they ask for more than exist."""
    return select_devices(
        args.platform,
        args.topology,
        num_slices=args.num_slices,
        num_devices=args.num_devices,
        num_cpu_devices=(config.num_workers or 1) * config.inner.fsdp * config.inner.tensor,
    )


def main(words: Sequence[str]) -> None:
    """Run `crossover-jax preflight`."""
    args, config, _ = read_command_line(training.PREFLIGHT, words)
    print_findings(partial(examine, args, config), as_json=args.json)


def examine(args: argparse.Namespace, config: ConfigDict) -> dict[str, Any]:
    """Call `preflight` as the flags say."""
    return preflight(
        config,
        devices_of_flags(args, freeze(config)),
        exchange_only=args.exchange_only,
        step_time=args.step_time,
        host_memory_gib=args.host_memory_gib,
        storage_mb_per_s=args.storage_mb_per_s,
    )


def print_findings(
    find: Callable[[], dict[str, Any]], tabulate: Callable[[dict[str, Any]], str] = as_table, *, as_json: bool
) -> None:
    """Print the findings that `find` returns, and exit with code 2 if the run does not fit."""
    try:
        # With --json, the standard output has nothing else.
        with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
            findings = find()
    except DoesNotFit as error:
        findings = error.findings
    except (ValueError, RuntimeError, OSError, BucketError, data.DataMissing) as error:
        sys.exit(for_terminal(f"error: {error}"))
    print(json.dumps(findings) if as_json else tabulate(findings), flush=True)
    verdict = verdicts.Verdict(**{key: findings[key] for key in verdicts.Verdict._fields})
    if verdict.fits is False:
        print(verdict, file=sys.stderr)
        sys.exit(2)
    if not as_json:
        print(verdict)
