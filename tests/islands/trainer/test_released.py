"""An island of version 0.2 goes on. The trainer's own tests read its leaves, and export it."""

import pytest

from crossover_jax.trainer import checkpoints
from tests.released import make
from tests.trainer.test_released import (
    RUN,
    rows,
    run_command,
    unpack,  # noqa: F401  # a fixture
)


@pytest.mark.usefixtures("compiled_alike")
def test_an_island_goes_on_with_its_roster(unpack):
    step = unpack("0.2-island")
    before = rows()
    clock = checkpoints.read_metadata(RUN, step)["clock"]
    run_command("island", *make.COMMANDS["0.2-island"].split()[2:])
    assert rows()[: len(before)] == before
    record = checkpoints.read_metadata(RUN, checkpoints.steps(RUN)[-1])
    assert record["examples"] == 20 * 64
    assert clock.items() <= record["clock"].items()  # the examples of its earlier life still count
    assert rows()[len(before)]["step"] > step
