"""Checkpoints of a run: its state and its position, saved completely or not at all.

    workdir/checkpoints/<step>/state    every worker's parameters, model state and optimizer, by orbax
    workdir/checkpoints/<step>/record   JSON: step, examples, config, versions, log, and the checksums of every leaf

An interrupted save leaves no checkpoint (`folders.py`). Reads are checked too: a checkpoint is restored only if every
leaf of every worker has the checksum that it had on the devices.

A checkpoint carries what the verdict needs: the starting, the best and the last evaluation. So every process, a resumed
run and `export` come to the same verdict without reading `metrics.jsonl`, which has no record for step 0.

An export reads chunks through tensorstore, because orbax restores only whole leaves of all workers. The checksums of
pieces add up to that of their leaf.
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.checkpoints.errors import Damaged, Unreadable
from crossover_jax.trainer.checkpoints.folders import DAMAGED, FOLDER, set_aside, steps
from crossover_jax.trainer.checkpoints.reading import (
    FORMAT,
    read_record,
    restore,
    shard_for_resize,
    try_newest_first,
    verify,
)
from crossover_jax.trainer.checkpoints.saving import SMALL, Best, Checkpoints, NotSaved
