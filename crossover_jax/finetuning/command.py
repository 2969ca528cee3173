"""`crossover-jax generate`, whose module imports the packages of the extra `huggingface`."""

from collections.abc import Sequence

from crossover_jax.commands.parser import report_error
from crossover_jax.finetuning.huggingface import hub


def main(words: Sequence[str]) -> int:
    """Run `generate` if those packages are installed, and return the exit code."""
    try:
        hub.require_extra()
    except ValueError as error:
        return report_error(error)
    from crossover_jax.finetuning import generate

    generate.main(words)
    return 0
