"""`doctor`: checks that training works on these devices, and whether communication overlaps with compute.

`run` starts JAX and builds the mesh, and `examine` lists the checks. Each check returns an `Outcome`, which `Checkup`
adds to the report.
"""

import argparse
import collections
import math
import pathlib
import socket
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import jax
from jax.sharding import Mesh

from crossover_jax.backends import nccl
from crossover_jax.commands import device_checks
from crossover_jax.commands.checks import (
    codes,
    hosts,
    machine,
    overlapped_step,
    step_times,
    summary,
    training,
)
from crossover_jax.commands.checks.checkup import GRACE_SECONDS, Checkup
from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome
from crossover_jax.commands.checks.sharded_model import INNER_AXIS, Model, count_shards
from crossover_jax.commands.checks.verdict import is_partly_exposed
from crossover_jax.commands.extra import missing_trainer
from crossover_jax.commands.outputs import prepare_output_file
from crossover_jax.commands.parser import require
from crossover_jax.costs.plan import Link
from crossover_jax.workers.mesh import make_mesh

NUM_SIMULATED = 4  # workers on a single device
MEGABYTES, MEGABYTES_WITHOUT_LINK = 32.0, 1.0
LONGEST_TIMEOUT = 86_400
SAME_VERSIONS = ("crossover_jax", "jax", "jaxlib", "optax")  # packages that must match on all processes

ResumeCheck = Callable[[str], Outcome]  # supplied by the trainer; its argument is an empty folder
DeviceChecks = Mapping[str, Callable[[Sequence[jax.Device]], Outcome]]  # by title; each gets this process's devices


def run(args: argparse.Namespace, check_resume: ResumeCheck, more: DeviceChecks) -> int:
    """Start JAX, run all checks, print the report, and return the exit code.

    Raises `ValueError` for invalid flags.
    """
    _check_flags(args)
    for folder in filter(None, (args.profile, args.workdir)):
        pathlib.Path(folder).mkdir(parents=True, exist_ok=True)  # fail now, not after minutes
    out = prepare_output_file("--out", args.out) if args.out else None
    markdown = prepare_output_file("--report", args.report) if args.report else None
    with Checkup(args.timeout, out, args.process or 0, has_peers=_is_distributed(args), markdown=markdown) as checkup:
        checkup.run("devices", partial(_start_jax, args, checkup), is_needed=True)
        if checkup.report["checks"][-1]["result"] != "FAILED":
            examine(_make_checked_mesh(args.workers, checkup.report["hosts"]), args, checkup, check_resume, more)
        return checkup.finish()


def examine(
    mesh: Mesh, args: argparse.Namespace, checkup: Checkup, check_resume: ResumeCheck, more: DeviceChecks
) -> None:
    """Run the checks of communication, step times, training and checkpoints on a mesh.

    The training checks use one worker per device, because the CPU can simulate that layout as a reference.
    """
    # With several CPU devices or hosts, a program from the compilation cache can hang.
    jax.config.update("jax_enable_compilation_cache", False)
    report, devices = checkup.report, list(mesh.devices.flat)
    workers = make_mesh(len(devices), devices=devices) if len(devices) > 1 else NUM_SIMULATED
    sharded_workers = mesh if len(devices) > 1 else NUM_SIMULATED
    is_one_machine = len(set(report["hosts"])) == 1
    has_link = report["platform"] != "cpu" or not is_one_machine
    megabytes = args.megabytes or (MEGABYTES if has_link else MEGABYTES_WITHOUT_LINK)

    def exchanges() -> Outcome:
        """Check each kind of exchange against numpy, and measure the link."""
        if len(devices) == 1:
            report.update(device_checks.examine_simulated(devices[0], NUM_SIMULATED))
        else:
            size = megabytes
            if args.megabytes is None and not is_one_machine:
                checkup.begin_stage("the link")
                size = device_checks.choose_megabytes(mesh, megabytes, len(set(report["hosts"])))
            report.update(device_checks.examine(mesh, megabytes=size, begin_stage=checkup.begin_stage))
        if faults := list(device_checks.faults(report)):
            found = f"{len(faults)} of {len(report['exchanges'])} kinds are wrong"
            return Outcome("FAILED", found, f"{'; '.join(faults)}: {REPORT_IT}")
        return Outcome("ok", f"{len(report['exchanges'])} kinds as in numpy, among {len(report['workers'])} workers")

    def times() -> Outcome:
        """Time each algorithm's step on a model whose size suits the link."""
        link = Link(**report["link"]) if report.get("link") else None
        default = step_times.limit_megabytes(megabytes * count_shards(mesh), mesh.shape["worker"], link)
        model = step_times.make_model(sharded_workers, args.megabytes or default, report["platform"])
        report.update(step_times.measure(model, link, args.profile, checkup.begin_stage))
        return _describe_times(report, model)

    checkup.run("exchanges", exchanges)
    checkup.run("overlapped Crossover", partial(overlapped_step.check, sharded_workers))
    checkup.run("step times", times)
    checkup.run("diloco's codes", partial(codes.check, workers))
    for method in training.METHODS:
        checkup.run(f"training by {method.name}", partial(training.check, method, workers))
    own_devices = [device for device in devices if device.process_index == jax.process_index()]
    for title, check in more.items():
        checkup.run(title, partial(check, own_devices))
    checkup.run("save and resume", partial(_run_resume_check, check_resume, args.workdir, is_one_machine))


def _describe_times(report: device_checks.Report, model: Model) -> Outcome:
    """Turn the measured step times into a check's outcome, which warns if communication does not overlap."""
    found = f"with a model of {model.megabytes:.3g} MB"
    if report["platform"] != "cpu":
        found += f" and {model.dtype} matmuls of {model.rows} x {model.width} x {model.width}"
    if report["verdict"] is None:
        return Outcome("ok", found)
    overlap = report["verdict"]["overlap"]
    found = f"{summary.HEADLINES[overlap]}, {found}"
    if report["platform"] == "gpu" and is_partly_exposed(report["step_seconds"]):
        cause = (
            "overlap leaves much of the exchange's time: `--profile` records what the devices wait for. If they do not "
            "wait, messages slow the matmuls, so try XLA_FLAGS=--xla_gpu_cublas_fallback=false"
        )
        return Outcome("warning", found, cause)
    if overlap != "not hidden":
        return Outcome("ok", found)
    if report["platform"] == "cpu":
        return Outcome("warning", found, "steps wait for most of their messages, as is usual on CPUs")
    return Outcome("warning", found, "overlap saves little here: `--profile` records what the devices wait for")


def _is_distributed(args: argparse.Namespace) -> bool:
    """Return whether the flags ask for a run with several processes."""
    return bool(args.coordinator or args.distributed)


def _check_flags(args: argparse.Namespace) -> None:
    """Raise `ValueError` for flags of `doctor` that are out of range or do not fit together."""
    require("megabytes", args.megabytes, args.megabytes is None or 0 < args.megabytes < float("inf"), "be positive")
    require("timeout", args.timeout, 0 < args.timeout <= LONGEST_TIMEOUT, "be positive, and at most a day")
    require("devices", args.devices, args.devices is None or args.devices > 0, "be positive")
    for flag, value in (("processes", args.processes), ("process", args.process)):
        require(flag, value, _is_distributed(args) or value is None, "be given with `--coordinator`")
    if args.processes is not None and args.process is not None:
        require("process", args.process, 0 <= args.process < args.processes, f"be from 0 to {args.processes - 1}")
    if args.workdir and "://" in args.workdir:
        raise ValueError(f"`--workdir` must be a folder that all hosts mount, got {args.workdir}: mount the bucket.")


def _start_jax(args: argparse.Namespace, checkup: Checkup) -> Outcome:
    """Join the other processes and start JAX, which is where a driver or a network first fails."""
    report = checkup.report
    report["versions"] = machine.versions()
    nccl.set_environment()  # as the trainer does
    if args.devices is not None:
        jax.config.update("jax_platforms", "cpu")
        jax.config.update("jax_num_cpu_devices", args.devices)
    if _is_distributed(args):
        checkup.begin_stage("joining the other processes")
        jax.config.update("jax_cpu_collectives_implementation", "gloo")  # affects only CPU devices
        # Our time-out must fire first, because JAX's would abort the process without a report.
        jax_timeout = int(args.timeout) + 2 * GRACE_SECONDS
        is_all_given = None not in (args.coordinator, args.processes, args.process)
        jax.distributed.initialize(
            args.coordinator,
            args.processes,
            args.process,
            # JAX's detection of Slurm would give each process only one GPU.
            cluster_detection_method="deactivate" if is_all_given else None,
            initialization_timeout=jax_timeout,
            heartbeat_timeout_seconds=2 * jax_timeout,
        )
    checkup.begin_stage("starting JAX")
    # Ask JAX, since a TPU slice may have several processes without any flag.
    checkup.process, checkup.has_peers = jax.process_index(), jax.process_count() > 1
    report["platform"] = jax.default_backend()
    report["versions"] |= machine.runtime()
    if checkup.has_peers and report["platform"] == "cpu":
        # With jaxlib 0.12.1, the processes' collectives match only if their programs have the same source locations.
        jax.config.update("jax_traceback_in_locations_limit", 0)
    checkup.begin_stage("the first message")
    report["hosts"] = hosts.from_each_process(socket.gethostname())
    fields = {name: report["versions"].get(name) for name in SAME_VERSIONS}
    fields |= {f"--{name}": getattr(args, name) for name in ("workers", "megabytes", "workdir")}
    fields |= {"--profile": bool(args.profile), "the extra `trainer`": not missing_trainer("doctor")}
    if differences := machine.differences(fields):
        return Outcome("FAILED", "the processes differ", f"{'; '.join(differences)}: install and start them alike")
    return machine.check_devices(are_virtual=args.devices is not None)


def choose_num_workers(devices: Sequence[jax.Device], host_names: Sequence[str]) -> int:
    """Choose the default number of workers: one per TPU slice or host, or on one host as many sharded ones as fit.

    `host_names` has the name of each process's host.
    """
    num_slices = len({getattr(device, "slice_index", 0) for device in devices})
    if devices[0].platform == "tpu" and num_slices > 1:
        return num_slices
    processes_per_host = collections.Counter(host_names)
    if len(processes_per_host) > 1:
        return len(host_names) // math.gcd(*processes_per_host.values())  # workers must be equally large
    per_process = len(devices) // len(host_names)
    for size in range(2, len(devices) // 2 + 1):
        if len(devices) % size == 0 and (per_process % size == 0 or size % per_process == 0):
            return len(devices) // size
    return len(devices)


def _make_checked_mesh(num_workers: int | None, host_names: Sequence[str]) -> Mesh:
    """Make the mesh of all devices, with the given or a suitable number of workers."""
    num_devices = jax.device_count()
    workers = choose_num_workers(jax.devices(), host_names) if num_workers is None else num_workers
    fits = workers > 0 and num_devices % workers == 0
    require("workers", workers, fits, f"divide the number of devices, {num_devices} (`--devices` makes virtual ones)")
    require("workers", workers, workers > 1 or num_devices == 1, "be at least 2 where there are several devices")
    return make_mesh(workers, {INNER_AXIS: num_devices // workers} if workers < num_devices else None)


def _run_resume_check(check_resume: ResumeCheck, workdir: str | None, is_one_machine: bool) -> Outcome:
    """Run the check of saving and resuming in a temporary folder, or skip it if it cannot run here."""
    if missing_trainer("doctor"):
        return Outcome("skipped", "needs the extra `trainer`")
    if jax.process_count() > 1 and not jax.distributed.is_initialized():
        return Outcome("skipped", "needs `--distributed`")
    if workdir is None and not is_one_machine:
        return Outcome("skipped", "needs `--workdir`, a folder that all hosts mount")
    with tempfile.TemporaryDirectory(prefix="doctor-", dir=workdir, ignore_cleanup_errors=True) as folder:
        outcome = check_resume(hosts.from_each_process(folder)[0])  # all processes use the folder of process 0
        hosts.from_each_process(None)  # a barrier: keep the folder until all processes have closed their files
    return outcome
