"""Turns a config of many workers into the program of one island: its step, data, schedule and exchange."""

import operator
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
from jax.sharding import Mesh

import crossover_jax as cj
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.core.algorithms import CUTS, ROWS
from crossover_jax.trainer.core.evaluate import make_evaluate, on_split
from crossover_jax.trainer.core.optimizers import make_schedule
from crossover_jax.trainer.core.program import Program, load_data, make_program, steps_of, train_batches
from crossover_jax.trainer.core.settings import as_json, check_settings
from crossover_jax.trainer.core.step import TrainState

PyTree = Any
READ = ("cut", "segments", "wire", "rounds", "local_steps")  # of `config.crossover`


class IslandProgram(NamedTuple):
    """What all islands of a run share. Their clock counts examples, and the schedule follows it."""

    config: ml_collections.ConfigDict  # as given; its `num_workers` is the expected number of islands
    program: Program  # of one worker
    init: Callable[[], TrainState]  # a state `[1, ...]`
    step: Callable[[TrainState, PyTree, int, float, str], tuple[TrainState, PyTree]]  # (…, own step, rate, life)
    rate: Callable[[float], float]  # the learning rate at a clock value
    batches: Callable[[str, float], Iterator[PyTree]]  # for a life of an island that begins at a clock value
    evaluate: Callable[[int, TrainState], dict[str, float]]
    examples: int  # per step of one island
    total: int  # examples of all islands together at which the run ends
    exchange: dict[str, Any]  # `cut`, `wire`, `every` and `rounds`
    record: dict[str, Any]  # for checkpoints: the config of a single island, the given one, and the data's digest


def make_island_program(config: ml_collections.ConfigDict, workers: Mesh | int = 1) -> IslandProgram:
    """The program of one of `config.num_workers` islands, which share `config.batch_size`.

    `workers` is a mesh of one worker, or 1. The exchange uses `cut`, `segments`, `wire`, `rounds` and `local_steps`
    of `config.crossover`. Raises `ValueError` for settings that do not fit together, and `data.DataMissing`.
    """
    check_settings(config)
    if config.algorithm != "crossover":
        raise ValueError(f"`config.algorithm` must be 'crossover' for islands, got {config.algorithm!r}.")
    if config.period != 1:
        raise ValueError(f"`config.period` must be 1 for islands, got {config.period}.")
    if config.optimizer in ("lars", "oracle_adamw"):  # one needs the schedule, the other the gradients of all workers
        raise ValueError(f"`config.optimizer` must be one that an island can run alone, got {config.optimizer!r}.")
    _check_unread(config)
    own = config.crossover
    train_set, eval_set = load_data(config)
    num_steps = steps_of(config, train_set)
    schedule = make_schedule(config.schedule, num_steps, config.schedule.learning_rate)

    alone = config.copy_and_resolve_references()
    alone.algorithm = "alone"
    alone.batch_size = config.batch_size // config.num_workers
    # The learning rate is an argument, because it follows the run's clock and not this island's own steps.
    alone.schedule.warmup, alone.schedule.decay, alone.schedule.polynomial.end = 0.0, "polynomial", 1.0

    def programmed(rate: jax.Array | None = None, seed: jax.Array | None = None) -> Program:
        return make_program(alone, train_set, workers, num_steps, seed=seed, learning_rate=rate)

    program = programmed()
    compiled = jax.jit(
        lambda state, batch, step, rate, seed: programmed(rate, seed).step(state, batch, step), donate_argnums=0
    )

    def seed_of(life: str) -> int:
        return int(np.random.SeedSequence([config.seed, *life.encode()]).generate_state(1)[0] >> 1)

    def step(state: TrainState, batch: PyTree, own_step: int, rate: float, life: str) -> tuple[TrainState, PyTree]:
        return compiled(
            state, program.place_batch([batch]), program.place_step(own_step), np.float32(rate), np.int32(seed_of(life))
        )

    def batches(life: str, clock: float) -> Iterator[PyTree]:
        own = part_of(life.rpartition("@")[0], config.num_workers)
        if own is not None:  # like this worker of a mesh, so that islands do not share examples
            part = slice(own, own + 1), program.batch_part((1, alone.batch_size))[1]
            return train_batches(config, train_set, lambda _: part, int(clock / config.batch_size))
        one = alone.copy_and_resolve_references()
        one.num_workers, one.seed = 1, seed_of(life)
        return train_batches(one, train_set, program.batch_part)

    evaluate = make_evaluate(program.predict, program.algorithm, workers, program.specs, each=False)
    return IslandProgram(
        config,
        program,
        lambda: cj.copies(program.init, workers, specs=program.specs),
        step,
        lambda clock: np.asarray(schedule(jnp.int32(min(clock / config.batch_size, num_steps)))).item(),
        batches,
        on_split(evaluate, eval_set, config.eval_batch_size),
        alone.batch_size,
        num_steps * config.batch_size,
        {"cut": CUTS[own.cut](own.segments or ROWS), "wire": own.wire, "every": own.local_steps, "rounds": own.rounds},
        as_json(alone)
        | {"given": as_json(config), "data": ", ".join(dataset.digest for dataset in (train_set, eval_set))},
    )


def _check_unread(config: ml_collections.ConfigDict) -> None:
    """Raise `ValueError` for a key that islands do not read and that is not as `default.py` has it."""
    unchanged = default.get_config()
    for key in ("on_nan", *(f"crossover.{key}" for key in unchanged.crossover if key not in READ)):
        value, unread = (operator.attrgetter(key)(each) for each in (unchanged, config))
        if unread != value:
            raise ValueError(
                f"`config.{key}` must be {value!r} for islands, got {unread!r}: of `config.crossover` they read only "
                f"{', '.join(READ)}."
            )


def part_of(name: str, count: int) -> int | None:
    """Which of `count` parts of each batch the island called `name` trains on; None if the name does not say.

    >>> [part_of(name, 8) for name in ("island-3", "c", "spot-12", "mars")]
    [3, 2, None, None]
    """
    digits = re.search(r"[0-9]+$", name)
    own = int(digits[0]) if digits else ord(name) - ord("a") if re.fullmatch("[a-z]", name) else count
    return own if own < count else None
