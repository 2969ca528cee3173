"""Runs one GPU's part of the trainer's step with eight workers, and stores its time, memory and slowest kernels.

    python -m experiments.gpu.steps                                  # all models and arms
    python -m experiments.gpu.steps --models 1B --arms alone default
    python -m experiments.gpu.steps --rehearse                       # a tiny model on virtual CPU devices

JAX's mock topology compiles the cluster's program, and skips its collectives. So kernels and memory are real, but
values are not, and nothing waits for a message. The folder --out gets each step's HLO and the times of all its kernels.
"""

import itertools
import json
import os
import pathlib
import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.trainer import load_config, preflight
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import total_bytes
from crossover_jax.trainer.planning.programs import AbstractRun
from experiments.compile_8b import LINES, WORKLOAD
from experiments.gpu.jobs import PYTHON, ROOT, Command, measure_all, parse_flags, turn
from experiments.gpu.llama import MODELS, write_config
from experiments.gpu.timing import Row, time_steps
from experiments.kernel_times import TimedReplay

RESULTS = ROOT / "experiments/results/gpu_steps.csv"
ARMS = {
    "alone": {"algorithm": "alone"},
    "default": LINES["crossover_overlap"],
    "stream": LINES["crossover_stream"],
    "int8": LINES["allreduce_int8"],
    "diloco": LINES["diloco"],
}
UNSHARDED = WORKLOAD | {"inner.fsdp": 1, "micro_batches": 1, "model.options.remat": False}
WORKLOADS = {
    "tiny": UNSHARDED | {"inner.fsdp": 2, "batch_size": 16, "dataset.sequence": 64},
    "160M": UNSHARDED | {"batch_size": 8 * 16, "dataset.sequence": 1024},
    "1B": UNSHARDED | {"batch_size": 8 * 8, "micro_batches": 2, "dataset.sequence": 2048},
    "8B": WORKLOAD,
}


def plan_run(model: str, arm: str, folder: pathlib.Path) -> AbstractRun:
    text = folder / "text.jsonl"
    text.write_text("".join(json.dumps({"text": f"{number:09} " * 500}) + "\n" for number in range(1000)))
    keys: dict[str, Any] = WORKLOADS[model] | ARMS[arm]
    config = load_config(model=write_config(folder / "model", MODELS[model]), data=text, **keys)
    # Processes compare their settings by a collective, whose result would be garbage.
    with mock.patch.object(jax, "process_count", return_value=1):
        return preflight.make_abstract_run(config, jax.devices())


def make_arguments(run: AbstractRun) -> tuple[Any, ...]:
    """Return the first state, a batch of whole documents of random tokens, and a step's number."""
    shape = run.batch["tokens"].shape
    batch = {
        "tokens": jax.random.randint(jax.random.key(0), shape, 0, 256),
        "positions": jax.lax.broadcasted_iota(jnp.int32, shape, len(shape) - 1),
        "segments": jnp.ones(shape, jnp.int32),
        "trained": jnp.ones(shape, bool),
    }
    return cj.copies(run.program.init, run.workers, specs=run.program.specs), batch, jnp.int32(100)


def measure(model: str, arm: str, folder: pathlib.Path, *, is_rehearsal: bool) -> Row:
    """Compile and run one step in this process, in which JAX must not have started."""
    workers, fsdp = WORKLOADS[model]["num_workers"], WORKLOADS[model]["inner.fsdp"]
    if is_rehearsal:
        jax.config.update("jax_num_cpu_devices", workers * fsdp)
    else:
        jax.config.update("jax_mock_gpu_topology", f"{workers}x{fsdp}x1")
    run = plan_run(model, arm, folder)
    began = time.monotonic()
    step = run.trace_step().lower().compile()
    compile_seconds, text = time.monotonic() - began, step.as_text() or ""
    (folder / "step.hlo").write_text(text)
    shardings = *jax.tree.map(lambda x: x.sharding, (run.state, run.batch)), NamedSharding(run.mesh, P())
    arguments = jax.jit(partial(make_arguments, run), out_shardings=shardings).lower().compile()
    with turn():
        state, batch, number = arguments()
        row = time_steps(lambda state: step(state, batch, number, None)[0], state, folder / "kernels.txt")
    print(row, file=sys.stderr)
    return row | {
        "computed_ms": round(1e3 * TimedReplay(text, run.mesh).compute_seconds, 1),
        "compiled_gib": round(total_bytes(step.memory_analysis()) / GIB, 2),
        "compile_seconds": round(compile_seconds),
    }


def main(argv: Sequence[str] | None = None) -> int:
    args = parse_flags(argv, __doc__, list(WORKLOADS), ["160M", "1B", "8B"], list(ARMS), out="runs/gpu_steps")
    if args.job:
        print(json.dumps(measure(args.models[0], args.arms[0], pathlib.Path.cwd(), is_rehearsal=args.rehearse)))
        return 0
    # The mock's other processes do no part of the autotuning. All arms share its results, and so the model's kernels.
    flags = f"--xla_gpu_shard_autotuning=false --xla_gpu_per_fusion_autotune_cache_dir={args.out.absolute()}/autotuning"
    variables = {"XLA_FLAGS": f"{flags} {os.environ.get('XLA_FLAGS', '')}"}
    words = [*PYTHON, "-m", "experiments.gpu.steps", "--job", *["--rehearse"] * args.rehearse]
    commands = {
        (model, arm): Command([*words, f"--models={model}", f"--arms={arm}"], variables)
        for model, arm in itertools.product(["tiny"] if args.rehearse else args.models, args.arms)
    }
    return measure_all(commands, args.out, args.seconds, None if args.rehearse else RESULTS)


if __name__ == "__main__":
    sys.exit(main())
