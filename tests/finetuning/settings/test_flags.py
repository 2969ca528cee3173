"""The trainer's flags, of which --lora sets a key of the extension."""

from crossover_jax.commands.foreign_flags import FOREIGN_KEYS
from crossover_jax.commands.plain_flags import PLAIN_FLAGS
from crossover_jax.trainer.configs.keys import DEFAULTS, SHORT
from crossover_jax.trainer.settings.flags import find_key
from tests.trainer.settings.resolving import parse_command


def test_the_table_has_the_keys_and_defaults_of_the_config():
    config = parse_command()
    for name, flag in PLAIN_FLAGS.items():
        assert flag.default in (None, config[find_key(name, config)]), name
    assert {name: PLAIN_FLAGS[f"--{name}"].keys[0] for name in SHORT} == SHORT
    assert set(FOREIGN_KEYS.values()) <= set(DEFAULTS)
