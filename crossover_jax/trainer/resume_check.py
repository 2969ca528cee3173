"""The `doctor` check that a resumed run ends with the same weights as an uninterrupted one."""

import contextlib
import os
import pathlib
import shutil

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome
from crossover_jax.trainer import processes
from crossover_jax.trainer.settings.loading import load_config
from crossover_jax.trainer.task import Task, Variables
from crossover_jax.trainer.train import train

NUM_STEPS, SAVED_STEP, WIDTH, ROWS = 4, 2, 16, 4
TOLERANCE = 1e-4  # relative to the largest weight; GPUs may sum in a different order each time


def check(folder: str) -> Outcome:
    """Check that a tiny run, resumed from a checkpoint, ends with the weights of the uninterrupted run.

    All processes call this with the same empty folder.
    """
    num_workers = max(2, jax.device_count())
    config = load_config(
        task=_make_regression_task(num_examples=NUM_STEPS * ROWS * num_workers),
        algorithm="crossover",
        optimizer="sgd",
        num_workers=num_workers,
        steps=NUM_STEPS,
        batch_size=ROWS * num_workers,
        eval_batch_size=ROWS * num_workers,
        schedule={"learning_rate": 0.05},
        checkpoint={"every": SAVED_STEP},
    )
    steps: list[int] = []
    with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
        expected = processes.fetch(train(config, folder)[0].params)
        if processes.is_first():
            shutil.rmtree(pathlib.Path(folder) / "checkpoints" / str(NUM_STEPS))
        processes.barrier()
        resumed = processes.fetch(train(config, folder, on_step=lambda step: steps.append(step.number))[0].params)
    if steps != list(range(SAVED_STEP + 1, NUM_STEPS + 1)):
        cause = f"the second run took the steps {steps}, and should have gone on after step {SAVED_STEP}"
        return Outcome("FAILED", "not resumed", f"{cause}: try another `--workdir`")
    error = np.abs(resumed["slope"] - expected["slope"]).max() / np.abs(expected["slope"]).max()
    if not error <= TOLERANCE:
        cause = f"a resumed run ends {error:.2g} off the one that never stopped"
        return Outcome("FAILED", "other weights", f"{cause}: {REPORT_IT}")
    return Outcome("ok", f"weights {error:.1g} off" if error else "the bits of a run that never stopped")


def _make_regression_task(num_examples: int) -> Task:
    x = np.random.default_rng(0).standard_normal((num_examples, WIDTH), np.float32)
    data = x, x @ np.linspace(-1, 1, WIDTH, dtype=np.float32)

    def loss(variables: Variables, batch: tuple[jax.Array, jax.Array], /, *, key: jax.Array, train: bool) -> jax.Array:
        return jnp.square(batch[0] @ variables.params["slope"] - batch[1])

    return Task(init=lambda key: {"slope": jnp.zeros(WIDTH)}, loss=loss, train_data=data, eval_data=data)
