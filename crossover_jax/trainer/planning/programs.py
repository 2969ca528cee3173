"""Compiles a run's programs from shapes, for any devices, and reports their memory, FLOPs and collectives.

`AbstractRun.compile_phases` is the entry point. A phase is a part of the run with its own peak memory: loading, the
training step and evaluation.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._base.axes import set_temporarily
from crossover_jax._jaxpr.chunks import PLANNED_DEVICE, Device
from crossover_jax.costs.compiled import collectives, in_flight, traffic
from crossover_jax.costs.overlap import overlap
from crossover_jax.costs.traced import operations
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import algorithm_definition, algorithm_keys, make_algorithm
from crossover_jax.trainer.core.evaluate import Evaluator, make_evaluator
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.core.program import (
    Program,
    abstract_batch,
    build_program,
    place_workers,
    pretrained_shapes,
    state_loader,
)
from crossover_jax.trainer.core.rounding import RoundingWatch
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.hardware.compile_only import attention_options
from crossover_jax.trainer.hardware.memory import available_memory, bytes_per_chip, total_bytes
from crossover_jax.trainer.task import Task
from crossover_jax.workers.mesh import Workers, get_mesh

PyTree = Any


class DoesNotFit(ValueError):
    """A run needs more memory than its devices have. `findings` holds the preflight's results up to the failure."""

    def __init__(self, message: str, findings: dict[str, Any] | None = None):
        super().__init__(message)
        self.findings = findings or {}


class AbstractRun:
    """The programs of a run, and the shapes of their arguments. It allocates nothing.

    An `optimizer` replaces that of the config.
    """

    def __init__(
        self,
        config: Plan,
        task: Task,
        devices: Sequence[jax.Device],
        *,
        num_steps: int,
        optimizer: optax.GradientTransformation | None = None,
    ):
        self.config = config
        self.devices = list(devices)
        self.num_steps = num_steps
        self.workers = place_workers(self.config, devices)
        self.mesh = get_mesh(self.workers) or cj.make_mesh(1, devices=devices[:1])
        self.program = build_program(self.config, task, self.workers, num_steps, optimizer=optimizer)
        self.state = self._place_on_target(
            cj.abstract_copies(self.program.shapes, self.workers, specs=self.program.specs)
        )
        self.frozen = self._place_on_target(self.program.frozen)
        self.pretrained = self._place_on_target(pretrained_shapes(self.program, self.workers))
        self.batch = self._place_on_target(abstract_batch(self.config, task.train_data, self.workers))
        self.evaluator = make_evaluator(config, self.program, self.workers, task.eval_data, frozen=self.frozen)
        # Tracing selects platform-specific code. For workers that share a device, it would otherwise select the code
        # for this machine instead of the target.
        self.planned_device = Device(devices[0].platform, available_memory(devices[0]))
        self.compiler_options = {} if task.language_model is None else attention_options(devices[0])
        self._step_number = jax.ShapeDtypeStruct((), jnp.int32, sharding=NamedSharding(self.mesh, P()))

    def compile_exchange(self) -> dict[str, Any]:
        """Compile one round of communication between workers, and return its memory and traffic."""
        one_round = exchange(self.config, self.program, self.workers)
        return analyze_program(one_round, (self.state.params, self._step_number), self.mesh)

    def compile_phases(self) -> dict[str, Any]:
        """Compile loading, training step and evaluation, and return their memory use.

        Each phase's "total_bytes_per_chip" includes everything else that is on the device then, such as the state.
        """
        with set_temporarily(PLANNED_DEVICE, self.planned_device):
            return {
                "loading": self._compile_loading(),
                "step": analyze_program(self.program.step, self._step_arguments(), self.mesh, self.compiler_options),
                "evaluation": self._compile_evaluation(),
            }

    def trace_step(self) -> jax.stages.Traced:
        with set_temporarily(PLANNED_DEVICE, self.planned_device):
            return self.program.step.trace(*self._step_arguments())

    def _step_arguments(self) -> tuple[PyTree, ...]:
        return self.state, self.batch, self._step_number, self.frozen

    def _compile_evaluation(self) -> dict[str, Any]:
        """Compile the evaluation and the check of quantization error after it; return their memory use."""
        stats = analyze_evaluation(self.evaluator, self.state, self.compiler_options)
        with translate_memory_errors():
            temporary = RoundingWatch(self.config, self.program.task).temporary_bytes(self.state.params)
        total = bytes_per_chip((self.state, self.frozen)) + temporary
        return stats | {"total_bytes_per_chip": max(stats["total_bytes_per_chip"], total)}

    def _compile_loading(self) -> dict[str, Any]:
        """Return the memory per device that loading the initial weights takes."""
        size = bytes_per_chip(self.state)
        if self.pretrained:
            with translate_memory_errors():
                compiled = state_loader(self.program, self.workers, self.state).lower(self.pretrained).compile()
            size = total_bytes(compiled.memory_analysis())
        return {"total_bytes_per_chip": size + bytes_per_chip(self.frozen)}

    def _place_on_target(self, shapes: PyTree) -> PyTree:
        """Assign the abstract arrays of simulated workers to the device that is compiled for.

        They would otherwise lie on this process's default device.
        """
        if get_mesh(self.workers) is not None:
            return shapes
        sharding = jax.sharding.make_single_device_sharding(self.mesh.devices.flat[0])
        return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding), shapes)


def exchange(config: Plan, program: Program, mesh: Workers) -> jax.stages.Wrapped:
    """Build a jitted function that runs only the algorithm's communication, with an identity optimizer."""
    specs = None if program.specs is None else program.specs.params
    shapes = program.shapes.params
    definition = algorithm_definition(config)
    # Include the optimizer's state only if the algorithm sends it. Otherwise it would just inflate the memory use.
    sends_momentum = definition.sends_momentum(algorithm_keys(config))
    optimizer = make_optimizer(config, num_steps=1, roles=program.task.roles) if sends_momentum else optax.identity()
    idle = optax.GradientTransformation(optimizer.init, lambda updates, state, params=None: (updates, state))
    algorithm = make_algorithm(config, idle, shapes, specs, program.task)
    state_specs = None if specs is None else cj.state_specs(jax.eval_shape(algorithm.init, shapes), shapes, specs)

    def mix(params, step):
        # Derive the zeros from `params`, because the compiler would fold constants away. They are integers, because
        # algorithms would add NaN checks for floats.
        zeros = jax.tree.map(lambda x: (0 * x).astype(np.int32), params)
        updates = params if definition.sends_gradients else zeros  # gradients travel only as floats
        return algorithm.update(updates, algorithm.init(params), params, step)

    return cj.per_worker(mix, mesh, replicated=(1,), out_specs=(specs, state_specs))


def analyze_program(
    run: jax.stages.Wrapped, args: tuple[PyTree, ...], mesh: Mesh, compiler_options: dict[str, Any] | None = None
) -> dict[str, Any]:
    """Compile a function and return its memory, FLOPs and collectives. Raises `DoesNotFit`."""
    began = time.perf_counter()
    lowered = run.lower(*args)
    traced = time.perf_counter()
    with translate_memory_errors():
        compiled = lowered.compile(compiler_options)
    done = time.perf_counter()
    memory = compiled.memory_analysis()
    assert memory is not None
    try:
        text = compiled.as_text() or ""
    except jax.errors.JaxRuntimeError:  # jaxlib 0.10 cannot parse loops that libtpu 0.0.52 made asynchronous
        text = None
    has_schedule = mesh.devices.flat[0].platform != "cpu"  # XLA:CPU decides at run time
    overlapped = overlap(text, mesh) if text and has_schedule else None
    return {
        "trace_seconds": traced - began,
        "compile_seconds": done - traced,
        "argument_bytes_per_chip": memory.argument_size_in_bytes,
        "temporary_bytes_per_chip": memory.temp_size_in_bytes,
        "peak_bytes_per_chip": getattr(memory, "peak_memory_in_bytes", None),
        "total_bytes_per_chip": total_bytes(memory),
        "operations_per_chip": operations(run, *args) * mesh.shape["worker"] / mesh.size,  # a worker's, split evenly
        "in_flight_bytes_per_chip": None if text is None else in_flight(text),  # also None without a loop
        "overlap": None if overlapped is None else overlapped._asdict(),
        "conditionals": None if text is None else collectives(text)["conditional"],
        "collectives": None if text is None else [row._asdict() for row in traffic(text, mesh)],
    }


def analyze_evaluation(
    evaluator: Evaluator, state: TrainState, compiler_options: dict[str, Any] | None = None
) -> dict[str, Any]:
    """Compile the evaluation and return its peak memory per device. Raises `DoesNotFit`.

    The total also counts the arrays that stay on the device during the evaluation: the state of the run, and the models
    that are evaluated.
    """
    began = time.perf_counter()
    with translate_memory_errors():
        temporary, total = evaluator.memory(state, compiler_options)
    seconds = time.perf_counter() - began
    return {"compile_seconds": seconds, "temporary_bytes_per_chip": temporary, "total_bytes_per_chip": total}


@contextlib.contextmanager
def translate_memory_errors() -> Iterator[None]:
    """Convert the compiler's out-of-memory error into `DoesNotFit`."""
    try:
        yield
    except jax.errors.JaxRuntimeError as error:
        if "RESOURCE_EXHAUSTED" not in str(error):
            raise
        raise DoesNotFit(str(error).splitlines()[0]) from None
