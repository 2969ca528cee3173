"""`crossover-jax preflight`, which with `--island` compiles one island for GPUs or TPUs, without them."""

import argparse
from collections.abc import Sequence
from functools import partial
from typing import Any

import jax
from ml_collections import ConfigDict

from crossover_jax.commands.training import STORAGE_MB_PER_S
from crossover_jax.costs.plan import Link
from crossover_jax.islands.commands.declarations import DRY_RUN_ADVICE, PREFLIGHT
from crossover_jax.islands.trainer.planning import verdicts
from crossover_jax.islands.trainer.planning.programs import AbstractIsland
from crossover_jax.islands.trainer.planning.resolve import report_settings, resolve
from crossover_jax.islands.trainer.planning.sizes import IslandSizes
from crossover_jax.islands.trainer.planning.table import as_table
from crossover_jax.islands.trainer.planning.times import predict_times
from crossover_jax.islands.trainer.program import check_island_settings
from crossover_jax.trainer import preflight as mesh
from crossover_jax.trainer import tasks
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.configs.config import derive, freeze
from crossover_jax.trainer.hardware.memory import bytes_per_chip
from crossover_jax.trainer.planning.programs import AbstractRun, DoesNotFit
from crossover_jax.trainer.planning.storage import PROCESS_BYTES, loading_bytes, writing_bytes
from crossover_jax.trainer.planning.verdicts import require_room_for_state
from crossover_jax.trainer.settings.link import parse_link
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.optimizer import with_optimizer
from crossover_jax.trainer.settings.request import make_request

USUAL_ROUND_TRIP_MS = 100.0  # between continents
TIMED = "our own sets, and an island's --link"


def preflight(
    config: ConfigDict,
    devices: list[jax.Device],
    *,
    step_time: float | None = None,
    round_trip_ms: float | None = None,
    host_memory_gib: float | None = None,
    storage_mb_per_s: float = STORAGE_MB_PER_S.default,
) -> dict[str, Any]:
    """Compile one island on these devices, also its programs that synchronize and join, as the trainer's `preflight`.

    With `config.link`, it also computes the island's period and its time to join. `step_time` gives that period in
    steps, and `round_trip_ms` is that of the link, by default 100.
    """
    mesh.check_numbers(step_time, host_memory_gib, storage_mb_per_s)
    config = with_arguments(config)
    link = _parse_link(freeze(config).link, round_trip_ms)
    # Islands adapt to their bandwidth and accept no `config.link`. Here it only serves to predict times.
    if link is not None:
        config.link = None
    request = make_request(config)
    if link is None:
        mesh.check_step_time(request, step_time, TIMED)
    check_island_settings(with_optimizer(request, num_workers=1))
    cluster = mesh.make_cluster(devices)
    plan, task, _ = resolve(request, cluster, None)
    run = AbstractIsland(plan, task, devices, num_steps=mesh.assume_steps(plan, task))
    report_settings(plan, task, run.program.shapes.params, num_steps=plan.steps)
    sizes = IslandSizes(plan, run.program, cluster)
    findings = mesh.static_findings(plan, run, cluster) | {"island": True}
    findings["island_bytes_per_chip"] = sizes.device_bytes(bytes_per_chip(run.state.params), is_offloaded=True)
    if sizes.outer:
        findings["outer_state_bytes_per_chip"] = sizes.outer_state_bytes
    if link is not None:
        findings["link"] = predict_times(sizes, max(plan.num_workers, 2), link, step_time)
    if step_time is not None and tasks.get_task_kind(plan).has_named_data:
        findings["input"] = mesh.cores_for_input(plan, task.train_data, run.devices, step_time)
    refusal = None
    try:
        require_room_for_state(bytes_per_chip((run.state, run.frozen)), cluster)
        findings["exchange"] = run.compile_exchange()
        findings |= run.compile_island(sizes)
        mesh.warn_of_waits(findings["step"]["overlap"])
        verdict = verdicts.judge(findings, plan, task, cluster)
    except DoesNotFit as error:
        refusal = str(error)
        verdict = verdicts.refusal(refusal, plan, task, cluster)
    findings |= _estimate_storage(run, sizes, is_offloaded=findings.get("is_offloaded", True))
    findings = mesh.conclude(findings, verdict, host_memory_gib, storage_mb_per_s)
    if refusal is not None:
        raise DoesNotFit(f"{refusal}\n{as_table(findings)}", findings)
    return findings


def _parse_link(rate: str | None, round_trip_ms: float | None) -> Link | None:
    """Parse --link and --round_trip_ms into an island's network link, or return None without one."""
    mesh.require_positive("--round_trip_ms", "milliseconds", round_trip_ms)
    if rate is None:
        if round_trip_ms is not None:
            raise ValueError(f"--round_trip_ms must come with --island and --link, got {round_trip_ms} without them.")
        return None
    link = parse_link(rate)
    if link is None:
        raise ValueError("`--link` must be a rate for `preflight --island`, got auto: write --link=100mbit.")
    return link._replace(latency=1e-3 * (round_trip_ms or USUAL_ROUND_TRIP_MS) / 2)


def _estimate_storage(run: AbstractRun, island: IslandSizes, *, is_offloaded: bool) -> dict[str, Any]:
    """Estimate the host memory and checkpoint size of an island, whose first host needs most."""
    bytes_per_host = island.checkpoint_bytes // island.cluster.num_hosts
    writing = writing_bytes(run, bytes_per_host)

    def needs(*, is_first: bool) -> dict[str, int]:
        """Return the memory, in bytes, that a host needs in each phase of the run."""
        held = bytes_per_chip((run.state, run.frozen))
        phases = island.host_phases(held, is_offloaded=is_offloaded, is_first=is_first)
        phases = phases._replace(save=phases.save + writing, last_save=phases.last_save + writing)
        buffers = island.host_buffer_bytes(is_first=is_first)
        sizes = {"loading": loading_bytes(run)} | {name: size + buffers for name, size in phases._asdict().items()}
        return {name: PROCESS_BYTES + size for name, size in sizes.items()}

    first = needs(is_first=True)
    estimates = {"host_bytes": max(first.values()), "host_bytes_by_phase": first}
    if island.cluster.num_hosts > 1:
        estimates["other_host_bytes"] = max(needs(is_first=False).values())
    return estimates | {"save_bytes": bytes_per_host + writing, "checkpoint_bytes": island.checkpoint_bytes}


def main(words: Sequence[str]) -> None:
    """Run `crossover-jax preflight`, for an island or a mesh."""
    args, config, _ = read_command_line(PREFLIGHT, words, DRY_RUN_ADVICE)
    if args.island:
        mesh.print_findings(partial(_examine_island, args, config), as_table, as_json=args.json)
    else:
        mesh.print_findings(partial(_examine_mesh, args, config), as_json=args.json)


def _examine_island(args: argparse.Namespace, config: ConfigDict) -> dict[str, Any]:
    if args.exchange_only:
        raise ValueError("--exchange_only must be left out with --island, whose exchange is judged beside its step.")
    return preflight(
        config,
        mesh.devices_of_flags(args, derive(freeze(config), {"num_workers": 1})),
        step_time=args.step_time,
        round_trip_ms=args.round_trip_ms,
        host_memory_gib=args.host_memory_gib,
        storage_mb_per_s=args.storage_mb_per_s,
    )


def _examine_mesh(args: argparse.Namespace, config: ConfigDict) -> dict[str, Any]:
    """Examine a mesh, without the flags for islands. Its findings say that it is none."""
    _parse_link(None, args.round_trip_ms)
    mesh.check_step_time(freeze(config), args.step_time, TIMED)
    try:
        findings = mesh.examine(args, config)
    except DoesNotFit as error:
        findings = error.findings
    return findings | {"island": False}
