"""Declares the flags of `island` for sites that differ in their data, hardware and availability."""

from crossover_jax.commands.declaration import Flag

WAIT = Flag("--wait", "S", "seconds to wait for a missing island, or inf (default: 5 times --patience)", float)
WEIGHT = Flag("--weight", "W", "multiplies what this island's data count for", float, 1.0, is_rare=True)
LOCAL_BATCH_SIZE = Flag(
    "--local_batch_size", "N", "examples per step of this island (default: its part of the batch)", int, is_rare=True
)
FLAGS = (WAIT, WEIGHT, LOCAL_BATCH_SIZE)
