"""Chooses the sizes that a config sets to None: workers, batches and micro-batches."""

import math

from crossover_jax.trainer.configs.config import SIZES, is_open, with_values
from crossover_jax.trainer.configs.keys import Plan

ROWS_PER_WORKER = 8
TOKENS_AT_A_TIME = 2048  # on one device


def fill_sizes(config: Plan, *, num_hosts: int, devices_per_host: int) -> Plan:
    """Return the config with numbers of workers, batch sizes and micro-batches where they are unset.

    By default each host is one worker. A worker's batch is eight examples, rounded up to a multiple of its devices. The
    batch is split into the fewest micro-batches that give a device at most 2,048 tokens at a time, or a single example.
    A batch size that a preset only suggests is rounded up until the devices can share it evenly.

    >>> from crossover_jax.trainer.configs import config, default
    >>> request = default.get_config()
    >>> request.update(dict.fromkeys(SIZES), dataset={"name": "files", "sequence": 1024})
    >>> config = fill_sizes(config.freeze(request), num_hosts=4, devices_per_host=2)
    >>> config.num_workers, config.batch_size, config.micro_batches, config.eval_batch_size
    (4, 32, 2, 16)
    """
    if not any(is_open(config, key) for key in SIZES):
        return config
    sizes = {"num_workers": num_hosts} if config.num_workers is None else {}
    num_workers = max(1, sizes.get("num_workers", config.num_workers))
    devices = 1 if config.simulate == "yes" else num_hosts * devices_per_host
    data_devices = max(1, devices // max(1, config.inner.tensor))  # devices that see different examples
    devices_per_worker = max(1, data_devices // num_workers)
    max_rows = rows_at_a_time(config)
    multiple = devices_per_worker * max(1, config.micro_batches or 1)
    if config.batch_size is None:
        sizes["batch_size"] = num_workers * _round_up(ROWS_PER_WORKER, multiple)
    elif is_open(config, "batch_size") and config.batch_size % (num_workers * multiple):
        sizes["batch_size"] = num_workers * _round_up(max(ROWS_PER_WORKER, config.batch_size / num_workers), multiple)
    if config.micro_batches is None:
        rows = max(1, sizes.get("batch_size", config.batch_size) // num_workers // devices_per_worker)
        sizes["micro_batches"] = next(n for n in range(1, rows + 1) if rows % n == 0 and rows // n <= max_rows)
    if config.eval_batch_size is None:
        sizes["eval_batch_size"] = data_devices * max_rows
    elif is_open(config, "eval_batch_size") and config.eval_batch_size % data_devices:
        sizes["eval_batch_size"] = _round_up(config.eval_batch_size, data_devices)
    return with_values(config, sizes)


def _round_up(number: float, multiple: int) -> int:
    return multiple * math.ceil(number / multiple)


def rows_at_a_time(config: Plan) -> int:
    """Return how many sequences one device takes in a forward pass."""
    return max(1, TOKENS_AT_A_TIME // max(1, config.dataset.sequence))
