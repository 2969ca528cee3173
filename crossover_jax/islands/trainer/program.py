"""Turns a config of many workers into the program of one island: its step, data, schedule and exchange.

A site is a group of islands with the same data. The clock counts the examples that all islands have trained on. A life
is one start of an island, "name@incarnation", and seeds its random numbers. `fitted_keys` are the settings that the
trainer adapts to the data of all sites.
"""

import functools
import re
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import grain
import jax
import numpy as np

import crossover_jax as cj
from crossover_jax.islands.trainer.exchange import exchange_arguments
from crossover_jax.islands.trainer.fitted import fitted_keys
from crossover_jax.islands.trainer.keys import AS_ISLAND
from crossover_jax.trainer import data, processes, tasks
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.configs.keys import DEFAULTS, Plan
from crossover_jax.trainer.core.algorithms import quantized_wire, sends_deltas
from crossover_jax.trainer.core.evaluate import Evaluator, make_evaluator
from crossover_jax.trainer.core.optimizers import optimizer_at, optimizer_definition
from crossover_jax.trainer.core.program import (
    Program,
    abstract_batch,
    build_program,
    count_steps,
    first_state,
    round_steps,
    train_batches,
)
from crossover_jax.trainer.core.schedules import make_schedule
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.settings.checks import as_json, check_settings, unread_keys
from crossover_jax.trainer.settings.length import fitted_epochs, fitted_warmup
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import by_name
from crossover_jax.workers.mesh import Workers

PyTree = Any
MOST_STEPS = 2**31 - 1  # that a schedule can count


class Rows(NamedTuple):
    """The index of an island's first example in its site's shared batch, and the size of that batch."""

    first: int
    batch_size: int


class IslandProgram(NamedTuple):
    """An island's training step, data, schedule and evaluation.

    The schedule follows the run's clock, which counts the examples of all islands.
    """

    config: Plan  # as given; its `num_workers` is the expected number of islands
    program: Program  # of one worker
    init: Callable[[], TrainState]  # returns the initial state, with a leading worker axis of size 1
    # Called as `step(state, batch, own_step, learning_rate, life)`.
    step: Callable[[TrainState, PyTree, int, float, str], tuple[TrainState, PyTree]]
    rate: Callable[..., float]  # (clock, total=total, batch_size=batch_size): the learning rate
    # Called as `batches(life, examples, rows=None)`, where `examples` counts those that the site has already read.
    batches: Callable[..., grain.DatasetIterator]
    evaluate: Evaluator
    examples: int  # per step of one island
    total: int  # examples of all islands together at which the run ends, if all read this island's data
    steps_per_epoch: float  # in global batches
    exchange: dict[str, Any]  # keyword arguments of `islands.Island`
    record: dict[str, Any]  # for checkpoints: the config of a single island, the given one, and the data's digest
    batch_size: int  # the examples in one of the run's steps
    fixed_steps: int | None  # the run's length, or None if that depends on the data of all sites
    compile: Callable[[], jax.stages.Compiled]  # compiles the step and the evaluation, and returns the step

    def batch_size_for(self, local_batch_sizes: Collection[float]) -> int:
        """Return the global batch size that the learning-rate schedule assumes.

        It is the same on all islands, also if each chose its own batch size.
        """
        if "batch_size" in fitted_keys(self.config):
            return self.config.num_workers * int(max(local_batch_sizes))
        return self.batch_size

    def total_for(self, examples: float, batch_size: int) -> int:
        """Return the total number of examples to train on, given the examples per epoch."""
        epochs = self.config.epochs
        # These epochs may be fractional. With whole epochs, a joining site could shorten the run.
        if "epochs" in fitted_keys(self.config):
            epochs = fitted_epochs(epochs, examples, batch_size)
        steps = self.fixed_steps or round_steps(epochs * (examples / batch_size), self.config.round_up_steps)
        return steps * batch_size


def check_island_settings(config: Plan) -> None:
    """Raise `ValueError` for a setting that a mesh may have, and islands may not."""
    exchange_arguments(config)
    if optimizer_definition(config).divisor is None:
        raise ValueError(f"`config.optimizer` must be one that an island can run alone, got {config.optimizer!r}.")
    for key, reader in unread_keys(config, AS_ISLAND):
        if reader.cause in AS_ISLAND:
            raise ValueError(
                f"`config.{key}` must be {DEFAULTS[key]!r} for islands, got {config[key]!r}: of the two commands only "
                "`train` reads it."
            )


def make_island_program(
    config: Plan,
    workers: Workers = 1,
    *,
    task: Task | None = None,
    run_batch_size: int | None = None,
    is_pooled_length: bool = True,
) -> IslandProgram:
    """Build the training step, data and schedule of one island, on its share of `config.batch_size`.

    Args:
      config: of the run.
      workers: a mesh of one worker, or 1.
      task: the config's task, if it has been built already.
      run_batch_size: the examples in one of `config.steps`, if `config.batch_size` was changed for this island alone.
      is_pooled_length: whether `config.epochs` counts passes over all sites' data, and not only this island's.

    Raises:
      ValueError: for settings that do not fit together.
      data.DataMissing: if the data cannot be found.
    """
    check_settings(config)
    check_island_settings(config)
    task = task or tasks.make_task(config)
    train_set = task.train_data
    batch_size = run_batch_size or config.batch_size
    run_config = derive(config, {"batch_size": batch_size})
    num_steps = count_steps(run_config, train_set)
    island_config = single_island_config(config)
    step = _IslandStep(config, task, workers, num_steps)
    schedule_for = functools.lru_cache(8)(lambda steps: jax.jit(_schedule(config, steps)))

    def rate(clock: float, total: float = num_steps * batch_size, batch_size: float = batch_size) -> float:
        steps = min(max(1, round(total / batch_size)), MOST_STEPS)
        return np.asarray(schedule_for(steps)(np.int32(min(clock / batch_size, steps)))).item()

    def compile_ahead() -> jax.stages.Compiled:
        rate(0.0)
        return step.compile()

    return IslandProgram(
        config=config,
        program=step.program,
        init=functools.partial(first_state, step.program, workers),
        step=step,
        rate=rate,
        batches=functools.partial(_read_batches, config, step.program),
        evaluate=step.evaluator,
        examples=island_config.batch_size,
        total=num_steps * batch_size,
        steps_per_epoch=len(train_set) / batch_size,
        exchange=exchange_arguments(config),
        record=as_json(island_config) | {"given": as_json(run_config), "data": tasks.digests(task)},
        batch_size=batch_size,
        fixed_steps=config.steps if is_pooled_length else num_steps,
        compile=compile_ahead,
    )


class _IslandStep:
    """An island's training step. Its learning rate is an argument, because that follows the run's clock."""

    def __init__(self, config: Plan, task: Task, workers: Workers, num_steps: int):
        self._seed, self._config, self._workers = config.seed, single_island_config(config), workers

        def build(rate: jax.Array | float = 0.0, seed: jax.Array | None = None) -> Program:
            optimizer = optimizer_at(config, rate, task.roles)  # for all islands, whose number `gossip_adamw` reads
            return build_program(self._config, task, workers, num_steps, seed=seed, optimizer=optimizer)

        self.program = build()
        self._frozen = self.program.place_frozen()
        self.evaluator = make_evaluator(config, self.program, workers, task.eval_data, frozen=self._frozen, each=False)
        self._jitted = jax.jit(
            lambda state, batch, step, rate, seed, frozen: build(rate, seed).step(state, batch, step, frozen),
            donate_argnums=0,
        )
        self._compiled: jax.stages.Compiled | None = None

    def __call__(
        self, state: TrainState, batch: PyTree, own_step: int, rate: float, life: str
    ) -> tuple[TrainState, PyTree]:
        placed = self.program.place_batch([batch]), self.program.place_step(own_step)
        seed = np.int32(_seed_of_life(self._seed, life))
        return (self._compiled or self._jitted)(state, *placed, np.float32(rate), seed, self._frozen)

    def compile(self) -> jax.stages.Compiled:
        """Compile the step and the evaluation once, and return the step."""
        if self._compiled is None:
            with processes.busy_with("compiling the training step and the evaluation"):
                state = cj.abstract_copies(self.program.shapes, self._workers, specs=self.program.specs)
                batch = abstract_batch(self._config, self.program.task.train_data, self._workers)
                scalars = self.program.place_step(0), np.float32(0), np.int32(0)
                self._compiled = self._jitted.lower(state, batch, *scalars, self._frozen).compile()
                self.evaluator.compile(state)
        return self._compiled


def _seed_of_life(seed: int, life: str) -> int:
    return int(np.random.SeedSequence([seed, *life.encode()]).generate_state(1)[0] >> 1)


def _read_batches(
    config: Plan, program: Program, life: str, examples: float, rows: Rows | None = None
) -> grain.DatasetIterator:
    """Return an island's batches, after the `examples` that its site has read."""
    own, train_set = single_island_config(config), program.task.train_data
    if rows is None and (index := batch_slice_index(life.rpartition("@")[0], config.num_workers)) is not None:
        rows = Rows(index * own.batch_size, config.num_workers * own.batch_size)
    if rows is None:  # without a slice of the shared batch, it shuffles the data by its own seed
        return train_batches(derive(own, {"seed": _seed_of_life(config.seed, life)}), train_set, program.batch_part)
    # Like a worker of a mesh, so that islands do not share examples.
    begin, end, _ = program.batch_part((1, own.batch_size))[1].indices(own.batch_size)
    return data.train_batches(
        train_set,
        batch_size=rows.batch_size,
        num_workers=1,
        seed=config.seed,
        start_step=int(examples / rows.batch_size),
        augment=config.dataset.augment,
        part=(slice(0, 1), slice(rows.first + begin, rows.first + end)),
        num_threads=config.dataset.num_threads,
    )


def warmup_fraction(config: Plan, num_steps: int) -> float:
    """Return the warmup fraction, adapted to `num_steps` if the trainer may choose it."""
    if "schedule.warmup" in fitted_keys(config):
        return fitted_warmup(config.schedule, num_steps)
    return config.schedule.warmup


def _schedule(config: Plan, num_steps: int) -> Callable:
    """Build the learning-rate schedule for a run of `num_steps`."""
    schedule = derive(config, {"schedule.warmup": warmup_fraction(config, num_steps)}).schedule
    return make_schedule(schedule, num_steps, schedule.learning_rate)


def single_island_config(config: Plan) -> Plan:
    """Derive the config of a single worker that trains on its share of the batch without communicating.

    Raises `ValueError` if that share is empty.
    """
    if config.batch_size < config.num_workers:
        raise ValueError(
            f"`config.batch_size` must be at least the {config.num_workers} islands that share it, got "
            f"{config.batch_size}."
        )
    share = config.batch_size // config.num_workers
    return derive(config, {"algorithm": "alone", "num_workers": 1, "batch_size": share})


def site_label(island_program: IslandProgram) -> str:
    """Return a hash of the training data, which identifies islands that share a dataset."""
    return processes.digest(island_program.program.task.train_data.digest.encode())[:32]


def initial_reference(island_program: IslandProgram, first: TrainState) -> dict[str, jax.Array] | None:
    """Return the initial weights from which deltas are computed, or None if no deltas are sent.

    Pretrained weights keep their own dtypes.
    """
    if quantized_wire(island_program.config) is None or not sends_deltas(
        island_program.config, island_program.program.task
    ):
        return None
    reference = by_name(first.params)
    for name, given in _pretrained(island_program).items():
        reference[name] = reference[name].astype(jax.dtypes.canonicalize_dtype(given.dtype))
    return reference


def is_seeded(island_program: IslandProgram) -> bool:
    """Whether some parameters are initialized randomly, such as new adapters or a new head."""
    return len(_pretrained(island_program)) < len(island_program.program.leaves)


def _pretrained(island_program: IslandProgram) -> dict[str, Any]:
    """Return the task's pretrained parameters by name, if it has any."""
    pretrained = island_program.program.task.pretrained
    return {} if pretrained is None else by_name(pretrained.params)


def sort_island_names(names: Collection[str]) -> list[str]:
    """Sort islands' names into the order in which they take their slices of a shared batch.

    >>> sort_island_names(["island-10", "island-9"]), sort_island_names(["us-east-1", "eu-west-1"])
    (['island-9', 'island-10'], ['eu-west-1', 'us-east-1'])
    """
    return sorted(names, key=lambda name: (len(name), name))


def batch_slice_index(name: str, count: int) -> int | None:
    """Derive the index of an island's slice of each batch from its name, or return None.

    >>> [batch_slice_index(name, 8) for name in ("island-3", "c", "spot-12", "mars")]
    [3, 2, None, None]
    """
    digits = re.search(r"[0-9]+$", name)
    index = int(digits[0]) if digits else ord(name) - ord("a") if re.fullmatch("[a-z]", name) else count
    return index if index < count else None
