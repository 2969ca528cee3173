"""The config with every key at its default. `keys.py` declares the keys; the other configs here change some of them."""

from ml_collections.config_dict import placeholder

from crossover_jax.trainer.configs.config import Config, Setting, put
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import KEYS


def get_config() -> Config:
    config = Config()
    for name, key in KEYS.items():
        if key.default is not ABSENT:
            value = placeholder(key.value_type) if key.default_value is None else key.default
            put(config, name, Setting(value, "default", key.is_open))
    return config
