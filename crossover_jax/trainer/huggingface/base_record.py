"""What an exported adapter records of the base that it was trained on, beyond the name that peft's config has.

It stands in the header of the adapter's weights: peft warns of unknown fields in its config, and a file of its own
would be lost in a copy, or outlive weights that peft has saved anew.
"""

import pathlib
from typing import NamedTuple

from crossover_jax.trainer.huggingface import tensors
from crossover_jax.trainer.models.language.quantization import FORMATS

PREFIX = "crossover_jax.base_"


class BaseRecord(NamedTuple):
    """The base model that an adapter was trained on.

    All fields are None for an adapter of another program.
    """

    quantize: str | None = None
    digest: str | None = None  # `tensors.sample_digest` of its weights
    ignore: str | None = None  # the fields of its config.json that were left out, with commas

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
