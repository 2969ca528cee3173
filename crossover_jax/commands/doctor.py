"""`doctor`: whether exchanges work on these devices, and how long they take."""

import argparse
import json
import pathlib

import jax

from crossover_jax.commands import device_checks
from crossover_jax.commands.declaration import Command, Flag, path, switch
from crossover_jax.commands.outputs import writable
from crossover_jax.commands.parser import require
from crossover_jax.workers.mesh import make_mesh

COMMAND = Command(
    "doctor",
    "try exchanges on these devices, in two minutes",
    "Check that exchanges work on these devices, and how long they take. On a cluster, run it in every process.",
    (
        Flag("--workers", "N", "how many workers (default: one for each device)", int),
        Flag("--megabytes", "MB", "size of the larger message", float, 32.0),
        Flag("--devices", "N", "virtual CPU devices of this process", int),
        Flag("--coordinator", "HOST:PORT", "where the first of several processes listens"),
        Flag("--processes", "N", "how many processes there are", int),
        Flag("--process", "I", "index of this process", int),
        switch("--distributed", "let JAX find the other processes, as on a pod"),
        Flag("--out", "FILE", "write everything that was found as JSON, to send", path),
        Flag("--profile", "DIR", "record an exchange beside products, and read its overlap", path),
    ),
    ("--devices 8", "--distributed --out doctor.json"),
)


def run(args: argparse.Namespace) -> str:
    require("megabytes", args.megabytes, args.megabytes > 0, "be positive")
    if args.profile:
        pathlib.Path(args.profile).mkdir(parents=True, exist_ok=True)  # fail now, not after two minutes
    out = writable("--out", args.out) if args.out else None
    if args.devices is not None:
        jax.config.update("jax_platforms", "cpu")
        jax.config.update("jax_num_cpu_devices", args.devices)
    is_joined = bool(args.coordinator or args.distributed)
    require("processes", args.processes, is_joined or args.processes is None, "stand beside `--coordinator`")
    if is_joined:
        jax.config.update("jax_cpu_collectives_implementation", "gloo")  # of CPU devices; others have their own
        jax.distributed.initialize(args.coordinator, args.processes, args.process)
    found = jax.device_count()
    workers = found if args.workers is None else args.workers
    fits = workers > 0 and found % workers == 0
    require("workers", workers, fits, f"divide the number of devices, {found} (`--devices` makes virtual ones)")
    inner = {"device": found // workers} if workers < found else None
    report = device_checks.examine(make_mesh(workers, inner), megabytes=args.megabytes, profile=args.profile)
    if jax.process_index():
        return f"process {jax.process_index()} is done; the first one tells."
    if out is not None:
        out.write_text(json.dumps(report, indent=1))
    return device_checks.as_text(report)
