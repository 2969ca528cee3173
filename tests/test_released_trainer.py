"""The trainer and its extensions still have the functions and flags of the last release."""

import json

from crossover_jax.__main__ import COMMANDS
from crossover_jax.trainer import load_config
from tests.test_released import LAST, RELEASED, is_kept

OFFERED = json.loads((RELEASED / f"trainer_{LAST}.json").read_text())


def test_the_released_flags_are_there():
    flags = {command.name: {flag.name for flag in command.flags} for command in COMMANDS}
    for command, names in OFFERED["flags"].items():
        assert set(names.split()) <= flags[command]


def test_the_functions_take_the_released_arguments():
    assert [entry for entry in OFFERED["names"] if not is_kept(entry)] == []
    assert [load_config("finetune", lora=rank).lora.rank for rank in (4, None)] == [4, None]  # an extension's flag
