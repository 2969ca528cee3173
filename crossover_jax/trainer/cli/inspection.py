"""`crossover-jax inspect`."""

from crossover_jax.commands import inspection
from crossover_jax.trainer import processes
from crossover_jax.trainer.cli import flags
from crossover_jax.trainer.planning.inspection import inspect_data
from crossover_jax.trainer.run import as_command

EXAMPLES = flags.define(inspection.EXAMPLES)
SHEET = flags.define(inspection.SHEET)


def main(argv: list[str]) -> None:
    """Run `crossover-jax inspect` with the parsed flags."""
    del argv
    with as_command():
        processes.share_accelerator()
        inspect_data(flags.CONFIG.value, examples=EXAMPLES.value, sheet=SHEET.value)
