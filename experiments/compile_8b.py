"""Compiles the step behind each line of the table in docs/overlap.md, and stores its memory, bytes and computed time.

    python -m experiments.compile_8b                      # all lines, about two minutes each
    python -m experiments.compile_8b crossover_overlap    # replaces one line
    python -m experiments.compile_8b --micro-batches=1 --out=FILE crossover_overlap    # under another condition

Llama 3 8B trains from scratch with AdamW on eight hosts of eight H100s. Each GPU takes four micro-batches of two
sequences of 4,096 tokens, and recomputes its layers. This needs the extra `preflight-gpu`, but no GPU and no network.
"""

import argparse
import csv
import json
import pathlib
import tempfile
from typing import Any

import jax
import ml_collections

from benchmarks.which_gpu import write_model
from crossover_jax.trainer import load_config, preflight
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import total_bytes
from crossover_jax.trainer.hardware.selection import select_devices
from experiments.kernel_times import TimedReplay
from experiments.links import RESULTS, read_rows

TOPOLOGY = "h100:8x8"
WORKLOAD: dict[str, Any] = {
    "num_workers": 8,
    "inner.fsdp": 8,
    "batch_size": 512,
    "micro_batches": 4,
    "dataset.sequence": 4096,
    "model.options.remat": True,
    "steps": 1000,
}
LINES = {
    "allreduce": {"algorithm": "allreduce", "allreduce.wire": "bfloat16"},
    "allreduce_int8": {"algorithm": "allreduce", "allreduce.wire": "int8"},
    "allreduce_overlap": {"algorithm": "allreduce", "allreduce.wire": "bfloat16", "allreduce.overlap": True},
    "crossover_overlap": {"algorithm": "crossover_overlap"},
    "crossover_stream": {"algorithm": "crossover_overlap", "crossover_overlap.stream": 4},
    "diloco": {"algorithm": "diloco", "diloco.every": 27, "diloco.stream": True},
}
# These save compile time on the code inside kernels, and change neither their order nor their buffers.
QUICK_KERNELS: dict[str, Any] = {"xla_backend_optimization_level": 0, "xla_gpu_disable_gpuasm_optimizations": True}


def make_config(settings: dict[str, Any], folder: pathlib.Path, **model_fields: Any) -> ml_collections.ConfigDict:
    """Write a model without weights and some text to `folder`, and return the config that trains it from scratch."""
    model = write_model(folder, "8B", **model_fields) / "config.json"
    text = folder / "text.jsonl"
    text.write_text("".join(json.dumps({"text": f"{number:09} " * 500}) + "\n" for number in range(1000)))
    return load_config(model=model, data=text, **WORKLOAD | settings)


def measure_step(config: ml_collections.ConfigDict, devices: list[jax.Device]) -> dict[str, Any]:
    """Compile the training step alone, and return its row of the results. Bytes are those that leave one host."""
    run = preflight.make_abstract_run(config, devices)
    compiled = run.trace_step().lower().compile(run.compiler_options | QUICK_KERNELS)
    replay = TimedReplay(compiled.as_text() or "", run.mesh)
    sent_bytes = sum(replay.sizes.values())
    overlapping = [name for name, num_matmuls in replay.spans.items() if num_matmuls]
    return {
        "jax": jax.__version__,
        "optimizer": run.config.optimizer,
        "parameters": sum(leaf.size for leaf in jax.tree.leaves(run.program.shapes.params)),
        "gib_per_gpu": round(total_bytes(compiled.memory_analysis()) / GIB, 1),
        "sent_bytes": round(sent_bytes),
        "overlapping_share": round(sum(replay.sizes[name] for name in overlapping) / sent_bytes, 3),
        "compute_seconds": float(f"{replay.compute_seconds:.4g}"),
        # The bytes of each message that travels beside a matmul, and the seconds of compute that can hide it.
        "overlapping_messages": json.dumps(
            [[round(replay.sizes[name]), float(f"{replay.hidden_seconds[name]:.4g}")] for name in overlapping]
        ),
    }


def store_row(path: pathlib.Path, row: dict[str, Any]) -> None:
    """Add or replace one line of the results, and keep the others."""
    rows = (read_rows(path) if path.exists() else {}) | {row["line"]: row}
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(row), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows[line] for line in LINES if line in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("line", nargs="?", choices=list(LINES))
    parser.add_argument("--micro-batches", type=int, default=WORKLOAD["micro_batches"], help="of the same batch")
    parser.add_argument("--hosts", type=int, default=WORKLOAD["num_workers"], help="each with the same batch")
    parser.add_argument("--out", type=pathlib.Path, default=RESULTS)
    args = parser.parse_args()
    devices = select_devices(None, f"h100:{args.hosts}x8", num_slices=1, num_devices=None, num_cpu_devices=1)
    batch_size = WORKLOAD["batch_size"] // WORKLOAD["num_workers"] * args.hosts
    sizes = {"micro_batches": args.micro_batches, "num_workers": args.hosts, "batch_size": batch_size}
    for line in [args.line] if args.line else LINES:
        with tempfile.TemporaryDirectory() as folder:
            config = make_config(LINES[line] | sizes, pathlib.Path(folder))
            row = {"line": line} | measure_step(config, devices)
        print(row)
        store_row(args.out, row)


if __name__ == "__main__":
    main()
