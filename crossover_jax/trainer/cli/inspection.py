"""`crossover-jax inspect`."""

from collections.abc import Sequence

from crossover_jax.commands import inspection
from crossover_jax.trainer import processes
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.planning.inspection import inspect_data
from crossover_jax.trainer.run import as_command


def main(words: Sequence[str]) -> None:
    """Run `crossover-jax inspect`."""
    args, config, _ = read_command_line(inspection.COMMAND, words)
    with as_command():
        processes.share_accelerator()
        inspect_data(config, examples=args.examples, sheet=args.sheet)
