"""Compiles the optimizer's update alone for eight H100s, one for each worker, and counts its kernels and their bytes.

    python -m experiments.gpu.update_cost

It needs the extra `preflight-gpu`, and no GPU. Bytes are for each parameter, and count all operands and results.
"""

import time
from typing import Any

import jax
import optax
from jax.sharding import Mesh

import crossover_jax as cj
from benchmarks.tables import markdown_table
from crossover_jax.costs.compiled import collectives
from crossover_jax.trainer.hardware.compile_only import gpu_devices
from experiments.compile_8b import QUICK_KERNELS
from experiments.gpu.llama import Llama
from experiments.kernel_times import TimedReplay

MODEL = Llama(layers=4, width=2048, hidden=5504, heads=32, key_heads=32, tokens=32000)  # 333M parameters in 39 leaves
OPTIMIZERS = {
    "`optax.adamw`, no exchange": optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-4)),
    "the default": optax.chain(cj.clip_by_global_norm(1.0), cj.crossover_adamw(3e-4)),
}


def count_update(tx: optax.GradientTransformation, model: Llama, mesh: Mesh) -> dict[str, float]:
    def init() -> Any:
        params = model.init(jax.random.key(0))
        return params, tx.init(params)

    def update(state: Any, grads: Any) -> Any:
        updates, opt_state = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    began, state = time.process_time(), cj.abstract_copies(init, mesh)
    compiled = cj.per_worker(update, mesh).lower(state, state[0]).compile(QUICK_KERNELS)
    seconds, text, memory = time.process_time() - began, compiled.as_text() or "", compiled.memory_analysis()
    assert memory is not None
    replay, size = TimedReplay(text, mesh), sum(x.size for x in jax.tree.leaves(state[0])) / mesh.size
    return {
        "kernels": replay.num_kernels,
        "bytes moved": replay.moved_bytes / size,
        "state with weights": memory.alias_size_in_bytes / size,
        "temporaries": memory.temp_size_in_bytes / size,
        "collectives": sum(count for name, count in collectives(text).items() if name != "conditional"),
        "seconds to trace and compile": seconds,
    }


def main() -> None:
    jax.config.update("jax_platforms", "cpu")
    mesh = cj.make_mesh(8, devices=gpu_devices("h100:1x8"))
    counts = {name: count_update(tx, MODEL, mesh) for name, tx in OPTIMIZERS.items()}
    rows = [[name, *(f"{x:,.0f}" for x in row.values())] for name, row in counts.items()]
    print(markdown_table(["", *counts["the default"]], rows))


if __name__ == "__main__":
    main()
