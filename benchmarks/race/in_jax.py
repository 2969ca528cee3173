"""Our arms, which are the trainer with the preset `lm`, and the inputs that let PyTorch train the same."""

import contextlib
import itertools
import json
import pathlib
import time

import jax
import ml_collections
import numpy as np

from benchmarks.network import turns
from benchmarks.race.runs import BATCH_SIZE, UNTIMED_STEPS, Result, Run, host_main, step_seconds
from crossover_jax import trainer
from crossover_jax.trainer import data, tasks
from crossover_jax.trainer.core.schedules import learning_rate_schedule
from crossover_jax.trainer.hooks import Step
from crossover_jax.trainer.tasks.variables import first_variables


def config_of(run: Run) -> ml_collections.ConfigDict:
    """Like the peers, the trainer saves nothing, and logs and evaluates only while the clock stands still."""
    keys = {"schedule.learning_rate": run.learning_rate, "checkpoint.every": None, **run.options}
    keys |= {"model.options.width": run.width, "model.options.mlp_width": run.width * 7 // 2}
    return trainer.load_config(
        "lm",
        num_workers=run.num_hosts,
        batch_size=BATCH_SIZE,
        seed=run.seed,
        steps=run.steps,
        log_every=run.steps,
        eval_every=1e6,
        eval_workers=False,
        **keys,
    )


def write_inputs(run: Run, path: pathlib.Path) -> None:
    """Store the initial weights, batches, held-out text and hyperparameters that the trainer would take."""
    config = config_of(run._replace(learning_rate=1.0, options={}))
    task = tasks.make_task(config)
    params = jax.jit(lambda: first_variables(task, run.seed).params)()
    stream = data.train_batches(
        task.train_data, batch_size=config.batch_size, num_workers=run.num_hosts, seed=run.seed, augment=False
    )
    with contextlib.closing(stream):
        batches = [(batch["image"], batch["label"]) for batch in itertools.islice(stream, run.steps)]
    np.savez(
        path,
        **{f"weights/{keys[-1].key}": leaf for keys, leaf in jax.tree.leaves_with_path(params)},
        batches=np.array(batches),
        held_out=np.array(data.eval_arrays(task.eval_data)),
        schedule=jax.jit(learning_rate_schedule(config, run.steps))(np.arange(run.steps)),
        betas=(config.adamw.b1, config.adamw.b2),
        weight_decay=config.adamw.weight_decay,
        clip_norm=config.clip_norm,
    )


def train(run: Run, host: int, folder: pathlib.Path) -> Result:
    ends = []

    def read_clock(step: Step) -> None:
        if step.number in (UNTIMED_STEPS, run.steps):  # the other steps run ahead of the devices, as they always do
            jax.block_until_ready(step.metrics)
        ends.append(time.perf_counter())

    _, rows = trainer.train(config_of(run), folder, on_step=read_clock)
    config = json.loads((folder / "config.json").read_text())
    algorithm = f"{config['algorithm']} with {config['optimizer']}"
    if config["link"]:
        chosen = ("diloco.every",) if config["algorithm"] == "diloco" else ("crossover_overlap.stream", "mean_rank")
        algorithm += "".join(f" {key}={config[key]}" for key in chosen)
    return Result(algorithm, step_seconds(ends), rows[-1]["eval/mean/loss"])


if __name__ == "__main__":
    host_main(turns.join, train)
