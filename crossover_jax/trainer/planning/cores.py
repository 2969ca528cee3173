"""Tunes the simulation of workers on a CPU: the number of cores, the memory allocator and the compilation cache.

To use several cores, JAX is started with extra ("spare") CPU devices, and the workers are divided among them.
"""

import jax
from jax.experimental.compilation_cache.compilation_cache import reset_cache

import crossover_jax as cj
from crossover_jax._base.axes import DEVICE_AXIS
from crossover_jax._jaxpr.guard import collectives
from crossover_jax._jaxpr.reading import CONTROL_FLOW, bodies, equations
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.data.host import available_cores, memory_limit
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.planning.footprint import Footprint
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.processes.allocator import keep_freed_memory, use_one_arena
from crossover_jax.trainer.processes.join import has_accelerator
from crossover_jax.trainer.processes.spare_devices import request_spare_devices, spare_devices
from crossover_jax.trainer.task import Task
from crossover_jax.workers.mesh import SharedDevices, Workers

MIN_EXAMPLES = 50_000  # in a run of fewer examples, using several cores costs more compile time than it saves


def prepare_simulation(config: Plan) -> None:
    """Configure malloc and request extra CPU devices if workers may be simulated. Call it before JAX starts."""
    if (
        config.simulate == "no"
        or (config.num_workers or 1) == 1
        or has_accelerator()
        or jax.distributed.is_initialized()
    ):
        return
    use_one_arena()
    if config.simulate == "auto":  # the number of workers may yet change, so each core gets a device
        request_spare_devices(min(available_cores(), config.num_workers))


def spread_over_cores(
    config: Plan, task: Task, cluster: Cluster, workers: Workers, stored_cores: int | None
) -> Workers:
    """Spread simulated workers over CPU cores, if the run is long enough to gain and memory allows.

    `stored_cores` is the number of cores that a resumed run has used. It is kept if possible, because another number
    changes floating-point rounding.
    """
    if not isinstance(workers, int) or not spare_devices():
        return workers
    counts = [count for count in range(1 + len(spare_devices()), 1, -1) if workers % count == 0]
    if stored_cores is not None:
        counts = [count for count in counts if count <= stored_cores]
    elif count_steps(config, task.train_data) * config.batch_size < MIN_EXAMPLES:
        return workers
    footprint = Footprint(config, task, cluster)
    peak, frozen = footprint.estimate(1, config.micro_batches), footprint.held(1).frozen
    for count in counts:
        if peak + (count - 1) * frozen <= memory_limit() / 2:  # the other half is for activations and data
            processes.say(
                f"cores: the {workers} workers run on {count} CPU cores, {workers // count} on each; "
                "--config.simulate=yes puts them all on one device"
            )
            return SharedDevices(cj.make_mesh(count, devices=jax.devices()[:count]), workers)
    return workers


def num_cores(workers: Workers) -> int:
    """Return the number of CPU cores over which simulated workers are spread."""
    return workers.mesh.size if isinstance(workers, SharedDevices) and spare_devices() else 1


def avoid_page_faults(step: jax.stages.Compiled, workers: Workers) -> None:
    """Make malloc keep freed memory between steps, if the step's temporaries are small relative to host memory."""
    memory = step.memory_analysis()
    if memory is not None and 16 * num_cores(workers) * memory.temp_size_in_bytes <= memory_limit():
        keep_freed_memory()


def avoid_cache_for(step: jax.stages.Traced) -> None:
    """Turn the compilation cache off if the step has collectives inside control flow.

    `processes.avoid_cache_on_cpus` says why.
    """
    nested = (body for x in equations(step.jaxpr) if x.primitive.name in CONTROL_FLOW for body in bodies(x))
    if any(next(collectives(body, {DEVICE_AXIS}), None) for body in nested):
        changes.set_jax_option("jax_enable_compilation_cache", False)
        reset_cache()
