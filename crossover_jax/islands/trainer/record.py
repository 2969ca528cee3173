"""The entries that an island adds to the record of its checkpoints."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax.trainer.files.record import Record

WRITER = "an island"  # stored as `written_by`


class IslandRecord(NamedTuple):
    """What only an island records."""

    clock: dict[str, float]  # the examples of each island
    members: Sequence[str] = ()
    mean_of: list[str] | None = None  # the islands that have ended with the same model
    shortfall: str | None = None  # what the last model lacks of the training that was asked for
    sent_bytes: Mapping[str, float] = {}
    is_pooled_length: bool = False
    local_batch_size: int | None = None
    sites: Mapping[str, Any] = {}
    trained: float = 0.0
    outer_state: dict[str, Any] | None = None


def island_record(record: Record | None) -> IslandRecord | None:
    """Return an island's entries of a record, or None if there is no record of an island."""
    if record is None or record.written_by != WRITER:
        return None
    return IslandRecord(**{name: record.extras[name] for name in IslandRecord._fields if name in record.extras})


def mean_of(record: Record) -> Sequence[str]:
    """List the islands that have ended with a checkpoint's model."""
    stored = island_record(record)
    return (stored.mean_of or ()) if stored else ()


def is_own_model(record: Record) -> bool:
    """Return whether a checkpoint is that of an island that has not taken part in a final average."""
    return record.written_by == WRITER and not mean_of(record)
