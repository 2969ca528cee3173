"""Times a compiled step on the device, and its kernels."""

import collections
import pathlib
import re
import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Any

import jax

from crossover_jax._base.memory_stats import peak_bytes
from crossover_jax.trainer.hardware.gpus import GIB

LEAST_STEPS, LEAST_SECONDS = 2, 1.0
Row = dict[str, Any]


def time_steps(step: Callable[[Any], Any], state: Any, kernels: pathlib.Path) -> Row:
    """Run `state = step(state)`, and return its median time and peak memory. Write the kernels' times to a file."""
    state, seconds = jax.block_until_ready(step(state)), []  # the first call loads the kernels
    while len(seconds) < LEAST_STEPS or sum(seconds) < LEAST_SECONDS:
        began = time.perf_counter()
        state = jax.block_until_ready(step(state))
        seconds.append(time.perf_counter() - began)
    peak = peak_bytes(jax.local_devices()[0].memory_stats() or {})
    with tempfile.TemporaryDirectory() as folder:
        with jax.profiler.trace(folder):
            jax.block_until_ready(step(state))
        times = read_kernel_times(next(pathlib.Path(folder).rglob("*.xplane.pb")))
    kernels.write_text("".join(f"{sum(each):10.3f} ms {len(each):6} {name}\n" for name, each in times.items()))
    by_kind = collections.Counter[str]()
    for name, each in times.items():
        by_kind[re.sub(r"[_.]+\d+$", "", name)[:48]] += round(1e3 * sum(each))
    return {
        "ms": round(1e3 * statistics.median(seconds), 1),
        "peak_gib": round(peak / GIB, 2),
        "kernels": sum(map(len, times.values())),
        "slowest_kernels": "; ".join(f"{name} {us / 1e3:.1f}" for name, us in by_kind.most_common(3)),
    }


def read_kernel_times(profile: pathlib.Path) -> dict[str, list[float]]:
    """Return the milliseconds of each launch on a GPU, by the kernel's name. The most expensive come first."""
    times = collections.defaultdict(list)
    planes = (plane for plane in jax.profiler.ProfileData.from_file(str(profile)).planes if "GPU" in plane.name)
    for stream in (line for plane in planes for line in plane.lines if "Stream" in line.name):
        for event in stream.events:
            times[event.name].append(event.duration_ns / 1e6)
    return dict(sorted(times.items(), key=lambda item: -sum(item[1])))
