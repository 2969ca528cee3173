"""`crossover-jax eval`, which warns of an island's own model."""

from collections.abc import Sequence

from crossover_jax.islands.trainer.record import is_own_model
from crossover_jax.trainer import evaluation, processes
from crossover_jax.trainer.files.record import Record


def main(argv: Sequence[str]) -> None:
    """Run the command `eval`."""
    evaluation.main(argv, on_record=_warn_of_own_model)


def _warn_of_own_model(record: Record) -> None:
    if is_own_model(record):
        processes.say("WARNING: this is one island's own model, not the mean of all: it may be older than the run's.")
