"""Builds a run's algorithm, optimizer, training step and evaluation from its config.

An evaluation sends one mean and no examples. Workers share the examples for the averaged model, and each reads all of
them for its own, or before the end a sample. A mesh computes its bytes instead of metering them, so a resumed or
simulated run has the same rows.

Set-up compiles for each shape, not for each leaf. Checksums run leaf by leaf, and a small model of many leaves is
initialized operation by operation. No leaf is concatenated for that, so sharding and memory stay as they are. Digests
and byte counts share one trace of the update.
"""
