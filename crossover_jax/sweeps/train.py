"""`crossover-jax train`, whose folder may be a cell of a sweep: `sweep --commands` prints such commands."""

import os
from collections.abc import Sequence
from typing import Any

from ml_collections import ConfigDict

from crossover_jax.sweeps.watch import watching_inputs
from crossover_jax.trainer.cli import train as command
from crossover_jax.trainer.train import train


def main(words: Sequence[str]) -> None:
    """Run `crossover-jax train`."""
    command.main(words, train=_train_watched)


def _train_watched(config: ConfigDict, workdir: str | os.PathLike, **options: Any) -> None:
    with watching_inputs(workdir, config):
        train(config, workdir, **options)
