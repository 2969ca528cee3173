"""Reconciles the number of workers and the batch sizes with the available devices.

Sizes from a preset are rounded to fit the devices. Sizes that the user has set stay, and some devices may then be left
unused.
"""

import collections
import math
from collections.abc import Sequence

import jax

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import is_open, setting, with_values
from crossover_jax.trainer.configs.keys import Plan

SIZES = ("num_workers", "batch_size", "eval_batch_size")


def usable_devices(config: Plan, devices: Sequence[jax.Device]) -> list[jax.Device]:
    """Return the largest set of devices, equally many per process, that the workers and batches can share evenly.

    If no set fits, return all devices, so that `place_workers` raises an error that explains why.
    """
    by_process = collections.defaultdict(list)
    for device in devices:
        by_process[device.process_index].append(device)
    for per_process in range(min(map(len, by_process.values())), 0, -1):
        count = per_process * len(by_process)
        fitted = with_preset_sizes(config, count)
        if _fits(fitted, count) and _cuts_processes_evenly(fitted, count, per_process):
            break
    else:
        return list(devices)
    changes = [
        f"config.{key} is {fitted[key]} in place of the preset's {config[key]}"
        for key in ("num_workers", "batch_size")
        if setting(fitted, key).origin == "chosen"
    ]
    if changes:
        processes.say(f"{', and '.join(changes)}, so that {count} device(s) get equal shares")
    if per_process == min(map(len, by_process.values())):
        return list(devices)
    processes.say(
        f"WARNING: using {count} of {len(devices)} devices, the most that {fitted.num_workers} workers with these "
        "batches fit. To use all, make --num_workers a multiple or a divisor of their number, and the batches "
        "a multiple of both."
    )
    return [device for local_devices in by_process.values() for device in local_devices[:per_process]]


def with_preset_sizes(config: Plan, num_devices: int) -> Plan:
    """Return the config with a preset's workers and batch sizes rounded to what the devices can share."""
    adjustable = [
        key for key in SIZES if setting(config, key).origin in ("default", "preset") and not is_open(config, key)
    ]
    if not adjustable or config.num_workers is None:
        return config
    counts = [config.num_workers]
    if "num_workers" in adjustable and not _has_layout(config, config.num_workers, num_devices):
        counts = list(range(2, 2 * max(config.num_workers, num_devices))) if num_devices > 1 else [1]
    # Try worker counts in the order of their ratio to the preset's count, the closest first.
    for num_workers in sorted(counts, key=lambda count: abs(math.log(max(1, count) / max(1, config.num_workers)))):
        if not _has_layout(config, num_workers, num_devices):
            continue
        fitted = with_values(config, {"num_workers": num_workers})
        multiples = _batch_size_multiples(fitted, num_devices)
        sizes = {key: n * max(1, round(config[key] / n)) for key, n in multiples.items() if key in adjustable}
        fitted = with_values(fitted, sizes)
        if _fits(fitted, num_devices):
            return fitted
    return config


def _fits(config: Plan, num_devices: int) -> bool:
    """Return whether the workers and the batches divide evenly over this many devices."""
    if config.num_workers is None:  # there will be one worker per host, which always fits
        return True
    return _has_layout(config, config.num_workers, num_devices) and all(
        is_open(config, key) or config[key] % multiple == 0
        for key, multiple in _batch_size_multiples(config, num_devices).items()
    )


def _has_layout(config: Plan, num_workers: int, num_devices: int) -> bool:
    """Return whether each worker can have equally many devices, or each device equally many workers."""
    inner = config.inner.fsdp * config.inner.tensor
    if min(num_workers, inner) < 1:
        return False
    can_share = config.simulate != "no" and inner == 1 and num_workers % num_devices == 0
    return config.simulate == "yes" or can_share or num_devices % (num_workers * inner) == 0


def _batch_size_multiples(config: Plan, num_devices: int) -> dict[str, int]:
    """Return the numbers by which the batch sizes of training and evaluation must be divisible."""
    has_own_devices = config.simulate != "yes" and num_devices >= config.num_workers
    shares = num_devices // config.inner.tensor if has_own_devices else config.num_workers
    return {
        "batch_size": shares * max(1, config.micro_batches or 1),
        "eval_batch_size": shares if has_own_devices else 1,
    }


def _cuts_processes_evenly(config: Plan, num_devices: int, per_process: int) -> bool:
    """Return whether each worker lies within one process, or consists of whole processes."""
    per_worker = max(1, num_devices // (config.num_workers or num_devices))
    return config.simulate == "yes" or per_process % per_worker == 0 or per_worker % per_process == 0
