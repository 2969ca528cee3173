"""Records in an exported LoRA adapter which base model it was trained on. peft's config has only the model's name.

The record is stored in the safetensors header of the adapter's weights. In the config, peft would warn of unknown
fields. A separate file could be lost in a copy, or become stale when peft saves new weights.
"""

import pathlib
from typing import NamedTuple

from crossover_jax.finetuning.huggingface import tensors
from crossover_jax.finetuning.models.quantization import FORMATS

PREFIX = "crossover_jax.base_"


class BaseRecord(NamedTuple):
    """The base model that an adapter was trained on.

    All fields are None for an adapter that another program wrote.
    """

    quantize: str | None = None
    digest: str | None = None  # `tensors.sample_digest` of its weights
    ignore: str | None = None  # comma-separated names of the ignored fields of its config.json

    def as_metadata(self) -> dict[str, str]:
        """Convert the record to entries for a safetensors header."""
        return {PREFIX + name: value for name, value in self._asdict().items() if value}


def read_base_record(path: pathlib.Path) -> BaseRecord:
    """Read from an adapter's safetensors header which base model it was trained on."""
    metadata = tensors.read_metadata(path)
    record = BaseRecord(*(metadata.get(PREFIX + name) for name in BaseRecord._fields))
    if record.quantize not in (None, *FORMATS):
        raise ValueError(
            f"The base of {path} must be in {' or '.join(FORMATS)}, got {record.quantize!r}: upgrade crossover_jax."
        )
    return record
