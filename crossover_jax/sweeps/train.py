"""`crossover-jax train`, whose folder may be a cell of a sweep: `sweep --commands` prints such commands."""

from collections.abc import Sequence

from crossover_jax.sweeps.watch import watching_inputs
from crossover_jax.trainer.cli import train


def main(words: Sequence[str]) -> None:
    """Run `crossover-jax train`."""
    train.main(words, around=watching_inputs)
