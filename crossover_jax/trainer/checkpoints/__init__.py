"""Checkpoints of a run: its state and its position, saved completely or not at all.

    workdir/checkpoints/<step>/state    every worker's parameters, model state and optimizer, by orbax
    workdir/checkpoints/<step>/record   JSON: step, examples, config, versions, log, and the checksums of every leaf

An interrupted save leaves no checkpoint (`folders.py`). Reads are checked too: a checkpoint is restored only if every
leaf of every worker has the checksum that it had on the devices.

In this package, "record" always means that metadata, as `files/record.py` types it. It includes the initial, the best
and the last evaluation, from which the trainer judges whether a run has improved the model. So every process, a resumed
run and `export` reach the same verdict without reading `metrics.jsonl`, which has no entry for step 0.

An export reads chunks through tensorstore, because orbax restores only whole leaves of all workers. The checksums of
a leaf's chunks add up to the checksum of the leaf.
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.checkpoints.errors import Damaged, Unreadable
from crossover_jax.trainer.checkpoints.folders import DAMAGED, FOLDER, set_aside, steps
from crossover_jax.trainer.checkpoints.reading import (
    FORMAT,
    load_newest_record,
    load_record,
    migrate,
    read_metadata,
    restore,
    shard_for_resize,
    try_newest_first,
    verify,
)
from crossover_jax.trainer.checkpoints.saving import SMALL_LEAF_BYTES, Checkpoints, NotSaved
from crossover_jax.trainer.files.record import Best
