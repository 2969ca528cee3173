"""The config with every key at its default. `keys.py` declares the keys; the other configs here change some of them."""

from ml_collections.config_dict import placeholder

from crossover_jax.trainer.configs.config import Config, basis, freeze, put, set_basis
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import KEYS, Plan
from crossover_jax.trainer.configs.section import Setting, recording_reads


def get_config() -> Config:
    config = Config()
    for name, key in KEYS.items():
        if key.default is not ABSENT:
            value = placeholder(key.value_type) if key.default is None else key.default
            put(config, name, Setting(value, "default", key.is_open))
    return config


def as_config(plan: Plan) -> Config:
    """Return a plan's settings as a locked config, which is what a user's task is given."""
    with recording_reads():  # so that the task is not taken to have read all keys
        config = get_config()
        for key, entry in freeze(plan).entries.items():
            put(config, key, entry)
    set_basis(config, **basis(plan)._asdict())
    config.lock()
    return config
