"""Short runs of a user's task on one device."""

import dataclasses

import jax

from crossover_jax import trainer
from tests.trainer import line


def task_with(**fields):
    return dataclasses.replace(line.make_task(), **fields)


def train(workdir, task=None, *, allow=(), on_step=None, rate=0.1, devices=1, **keys):
    """Train a task, by default for one epoch of eight steps on one worker. `a__b=` sets the key a.b."""
    keys = {"num_workers": 1, "batch_size": 32, "epochs": 1.0, "schedule.learning_rate": rate} | keys
    config = trainer.load_config(task=task or task_with(), **{key.replace("__", "."): keys[key] for key in keys})
    resume = trainer.Resume(allow=allow)
    return trainer.train(config, workdir, devices=jax.devices()[:devices], resume=resume, on_step=on_step)


def warnings_in(capsys):
    return [text for text in capsys.readouterr().out.splitlines() if text.startswith("WARNING")]
