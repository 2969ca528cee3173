"""A host that runs `crossover-jax train` or `island`: `python -m benchmarks.headline.in_jax FOLDER HOST COMMAND...`.

It is the command itself, with three additions around its loop: all hosts compile and then start together, adapters are
saved for the curve, and the trainer's own evaluation is left out.
"""

import contextlib
import dataclasses
import pathlib
import sys
import time
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.headline import settings
from benchmarks.headline.recording import AVERAGED, POLL, START, Adapter, Recorder
from crossover_jax.__main__ import main as command
from crossover_jax.trainer import island, train
from crossover_jax.trainer.checkpoints.resume import Start
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.huggingface import weights
from crossover_jax.trainer.run import Run

PyTree = Any
WAITING_STEP = 2.0  # seconds between two calls of `exchange` before the start
TRAIN_ON_MESH = train.train_from
TRAIN_ON_ISLAND = island.train_from


def adapter_of(params: PyTree) -> Adapter:
    """This host's adapter, of parameters with an axis of workers. It waits for the step that computes them."""
    with jax.transfer_guard("allow"):
        return weights.as_named(jax.tree.map(lambda leaf: np.asarray(leaf.addressable_data(0))[0], params))


def copy_of(state: TrainState) -> TrainState:
    return jax.tree.map(jnp.copy, state)


def no_scores(*_: Any) -> dict[str, float]:
    return {}


def on_mesh(recorder: Recorder, run: Run, job: train.MeshJob, start: Start) -> Any:
    with contextlib.closing(job.batches(0)) as batches:  # the first call opens Gloo's connections
        jax.block_until_ready(job.step(copy_of(start.state), next(batches), job.program.place_step(0), job.frozen))
    steps = 0

    def step(*args: Any) -> tuple[TrainState, PyTree]:
        nonlocal steps
        if not steps:
            recorder.start_with_all()
        state, metrics = job.step(*args)
        steps += 1
        recorder.after_step(steps, lambda: adapter_of(state.params))
        if steps == job.num_steps:
            stages = job.evaluator.stages
            mean, _ = stages.average(stages.models(state))
            with jax.transfer_guard("allow"):
                recorder.note(AVERAGED, steps, weights.as_named(jax.device_get(mean)))
        return state, metrics

    return TRAIN_ON_MESH(run, dataclasses.replace(job, step=step, evaluator=no_scores), start)


def on_island(recorder: Recorder, run: Run, job: island.IslandJob, start: Start) -> TrainState:
    def steps() -> float:
        return job.position(0).progress

    def exchange(state: TrainState) -> TrainState:
        state = island.IslandJob.exchange(job, state)
        recorder.after_step(steps(), lambda: adapter_of(state.params))
        return state

    def finish(state: TrainState) -> TrainState:
        recorder.after_step(steps(), lambda: adapter_of(state.params))  # the clock may have ended since the exchange
        ended = island.IslandJob.finish(job, state)
        if len(job.mean_of) > 1:
            recorder.note(AVERAGED, steps(), adapter_of(ended.params))
        return ended

    if recorder.are_all_ready():
        recorder.come_back(steps())
    else:
        start_with_all_islands(recorder, job, start.state)
    with mock.patch.multiple(job, exchange=exchange, finish=finish, evaluator=no_scores):
        return TRAIN_ON_ISLAND(run, job, start)


def start_with_all_islands(recorder: Recorder, job: island.IslandJob, first: TrainState) -> None:
    """Compile, and wait until all have joined. The run's clock stays at 0, and `first` stays as it is.

    Newcomers get their state in `exchange`, so it is called meanwhile. All have the same parameters: nothing is added.
    """
    own = job.island
    job.made.rate(0)
    trial = copy_of(first)
    with contextlib.closing(job.batches()) as batches:
        for _ in range(2):  # a step's result may be placed otherwise than the first state, and compile again
            trial, _ = jax.block_until_ready(job.made.step(trial, next(batches), 0, 0.0, own.life))
            trial = trial._replace(params=own.exchange(trial.params, first, delivered=0))
    params = trial.params
    exchanged_at = time.monotonic()
    while not recorder.are_all_ready():
        time.sleep(POLL)
        if time.monotonic() > exchanged_at + WAITING_STEP:
            has_arrival = own.status()["exchanged"] > 0  # adding it compiles the last program
            params = jax.block_until_ready(own.exchange(params, first, delivered=0))
            exchanged_at = time.monotonic()
            if has_arrival and len(own.labels) == settings.HOSTS:
                recorder.say_ready()
    recorder.note(START)


def main(folder: str, host: str, *words: str) -> int:
    path = pathlib.Path(folder)
    recorder = Recorder(settings.load(path.parent), path, int(host))
    with (
        mock.patch.object(train, "train_from", lambda *args: on_mesh(recorder, *args)),
        mock.patch.object(island, "train_from", lambda *args: on_island(recorder, *args)),
    ):
        return command(words)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
