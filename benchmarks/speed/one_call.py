"""What `crossover_adamw` costs beside a plain data-parallel loop with AdamW, on eight devices of one CPU.

    python -m benchmarks.speed.one_call --out=new.csv    # measures the rows that the file lacks, and prints the table

Times are the processor's, over all threads. No link is involved, so gossip can only cost here.
"""

import argparse
import pathlib
import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx

import crossover_jax as cj
from benchmarks.speed.models import WORKLOADS, Batch, Workload, compute_losses
from benchmarks.tables import markdown_table
from crossover_jax import trainer
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.processes import allocator

RESULTS = pathlib.Path(__file__).with_name("one_call.csv")
WORKERS, STEPS, RATE = 8, 8, 1e-3
PLAIN = "plain"
INTERFACES = ("per_worker", "pmap", "NNX", "trainer")
# Every model through one interface, and the others for a model of many leaves and for one of few.
ROWS = [(name, INTERFACES[0]) for name in WORKLOADS] + [
    (m, each) for m in ("ViT", "decoder") for each in INTERFACES[1:]
]


def compute_gradient(model: nnx.Module, batch: Batch) -> nnx.State:
    return nnx.grad(lambda model: compute_losses(model, batch).mean())(model)


def make_loop(interface: str, workload: Workload) -> tuple[Callable[[Any, Batch], Any], Any, Batch]:
    """Return a step, its first state and its batch."""
    mesh, model, batch = cj.make_mesh(WORKERS), workload.build(nnx.Rngs(0)), workload.draw_batch()
    tx = optax.adamw(RATE) if interface == PLAIN else cj.crossover_adamw(RATE)
    graph, params = nnx.split(model)

    def step(state: Any, batch: Batch) -> Any:
        params, opt_state = state
        updates, opt_state = tx.update(compute_gradient(nnx.merge(graph, params), batch), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    def step_in_place(model: nnx.Module, optimizer: nnx.Optimizer, batch: Batch) -> None:
        optimizer.update(model, compute_gradient(model, batch))

    if interface == "NNX":
        each = cj.per_worker(cj.in_place(step_in_place), mesh, split=["batch"])
        return lambda *args: each(*args)[0], cj.copies((model, nnx.Optimizer(model, tx, wrt=nnx.Param)), mesh), batch
    state = params, tx.init(params)
    if interface == PLAIN:
        whole, by_example = (jax.NamedSharding(mesh, spec) for spec in (jax.P(), jax.P("worker")))
        return jax.jit(step, donate_argnums=0), *jax.device_put((state, batch), (whole, by_example))
    if interface == "pmap":
        copies = jax.tree.map(lambda x: np.stack(WORKERS * [x]), state)
        parts = jax.tree.map(lambda x: x.reshape(WORKERS, -1, *x.shape[1:]), batch)
        return jax.pmap(step, "worker", donate_argnums=0), *jax.pmap(lambda *trees: trees, "worker")(copies, parts)
    return cj.per_worker(step, mesh, split=["batch"]), cj.copies(state, mesh), batch


def read_clock_after_steps(interface: str, workload: Workload) -> list[float]:
    """Return the processor's time before the first step, and after each one. The trainer's first has its set-up."""
    clock = []

    def read_clock(result: Any) -> Any:
        jax.block_until_ready(result)
        clock.append(time.process_time())
        return result

    if interface == "trainer":
        batch = workload.draw_batch()
        task = trainer.nnx_task(workload.build, compute_losses, train_data=batch, eval_data=batch)
        keys = {"algorithm": "crossover_overlap", "simulate": "no", "checkpoint.every": None, "eval_every": 1e6}
        config = trainer.load_config(task=task, num_workers=WORKERS, batch_size=len(batch["x"]), steps=STEPS, **keys)
        with tempfile.TemporaryDirectory() as folder:
            trainer.train(read_clock(config), folder, on_step=lambda step: read_clock(step.metrics))
        return clock
    step, state, batch = make_loop(interface, workload)
    read_clock(state)
    for _ in range(STEPS):
        state = read_clock(step(state, batch))
    return clock


def measure(name: str, interface: str) -> dict[str, Any]:
    jax.clear_caches()
    first, second, *later = np.diff(read_clock_after_steps(interface, WORKLOADS[name])).tolist()
    step = statistics.median(later)
    leaves = jax.tree.leaves(nnx.eval_shape(lambda: nnx.state(WORKLOADS[name].build(nnx.Rngs(0)))))
    sizes = {"leaves": len(leaves), "parameters": sum(leaf.size for leaf in leaves)}
    times = {"compile": round(first + second - 2 * step, 1), "step": round(step, 4)}  # the second step may compile anew
    return {"model": name, "interface": interface, **sizes, **times}


def format_table(path: pathlib.Path = RESULTS) -> str:
    rows = {(row["model"], row["interface"]): row for row in csv_rows.read(path)}
    lines = []
    for name, interface in filter(rows.__contains__, ROWS):
        ours, plain = rows[name, interface], rows[name, PLAIN]
        step, compiling = (f"{ours[key] / plain[key]:.1f}" for key in ("step", "compile"))
        size = f"{name}: {ours['parameters'] / 1e6:.1f} million in {ours['leaves']} leaves"
        lines.append([size, interface, f"{1e3 * ours['step']:,.0f} ms", step, f"{ours['compile']:.0f} s", compiling])
    return markdown_table(["model", "through", "a step", "÷ plain", "tracing and compiling", "÷ plain"], lines)


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, default=RESULTS)
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, default=WORKLOADS, help="measure only these")
    args = parser.parse_args(argv)
    jax.config.update("jax_num_cpu_devices", WORKERS)
    jax.config.update("jax_enable_compilation_cache", False)
    allocator.use_one_arena()  # as the command does, for all loops alike
    allocator.keep_freed_memory()
    for name, interface in ROWS:
        for each in (PLAIN, interface):
            finished = {(row["model"], row["interface"]) for row in csv_rows.read(args.out)}
            if name in args.models and (name, each) not in finished:
                row = measure(name, each)
                print(row, flush=True)
                csv_rows.append(args.out, [row], list(row))
    print(format_table(args.out))


if __name__ == "__main__":
    main()
