"""Builds a run's algorithm, optimizer, training step and evaluation from its config.

Start at `program.py`, which combines `algorithms.py`, `optimizers.py` and the training step of `step.py`.

An evaluation averages the model once and sends no examples. The workers split the examples to evaluate the averaged
model. Each worker evaluates its own model on a sample, and on all examples at the end of the run. Network traffic is
computed instead of measured, so a resumed or simulated run logs the same metrics.

Set-up compiles one program per distinct array shape, not one per leaf. Checksums run leaf by leaf, and a small model of
many leaves is initialized operation by operation. Neither concatenates leaves, which would change their sharding and
take more memory. Digests and byte counts share one trace of the update.
"""
