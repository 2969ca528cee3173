"""Evaluates a classifier that is given as a function, without a task or a config, as studies do."""

from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any

import jax
import numpy as np

from crossover_jax import Algorithm
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.core.evaluate import Row, batch_sharding, evaluate_state, make_stages, take_rows
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.tasks import builtin
from crossover_jax.workers.mesh import Workers

PyTree = Any
# (params, model_state, images) -> logits
Predict = Callable[[PyTree, PyTree, jax.Array], jax.Array]


def make_evaluate(
    predict: Predict, algorithm: Algorithm, workers: Workers, specs: TrainState | None = None, *, each: bool = True
) -> Callable[[int, TrainState, Iterable[PyTree]], Row]:
    """Build a classifier's evaluation function `(step, state, batches) -> metrics`, with the keys of metrics.jsonl.

    Batches are numpy arrays `image`, `label` and `mask` (which examples count), `[rows, ...]`, the same for all
    workers. The averaged model has the averages of the workers' parameters and of their BatchNorm statistics. On a
    mesh, the number of rows must be a multiple of the devices that share them; `specs` says how the state is sharded
    inside a worker. `each=False` evaluates only the averaged model, which is faster by a factor of the number of
    workers. The function raises `Diverged`, naming `step`.
    """

    def apply(params: PyTree, model_state: PyTree, image: jax.Array, **_: Any) -> tuple[jax.Array, PyTree]:
        return predict(params, model_state, image), model_state

    stages = make_stages(builtin.Classification(apply), algorithm, workers, specs, each)
    sharding = batch_sharding(workers)
    place = jax.device_put if sharding is None else partial(processes.place, sharding=sharding)

    def evaluate(step: int, state: TrainState, batches: Iterable[PyTree]) -> Row:
        def device_batches(repeats: int) -> Generator[dict[str, PyTree], None, None]:
            for batch in batches:
                masked = (batch, batch["mask"])
                if repeats == 1:
                    yield dict.fromkeys(("of_mean", "of_workers"), place(masked))
                    continue
                yield {"of_mean": place(masked)}
                for rows in np.arange(len(batch["mask"])).reshape(repeats, -1):
                    yield {"of_workers": place(take_rows(masked, np.tile(rows, repeats)))}

        return evaluate_state(stages, step, state, device_batches)

    return evaluate


def on_split(evaluate: Callable, dataset: data.Dataset, batch_size: int) -> Callable[[int, TrainState], Row]:
    """Bind a function from `make_evaluate` to all of `dataset`. For text, the metrics also have `bits_per_byte`."""

    def evaluate_all(step: int, state: TrainState) -> Row:
        row = evaluate(step, state, data.eval_batches(dataset, batch_size=batch_size))
        if dataset.name == "text":
            row |= builtin.bits_per_byte({"loss": row["eval/mean/loss"]})
        return row

    return evaluate_all
