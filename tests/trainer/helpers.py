"""A small config, and readers of a run's files, for the tests that train."""

import json
import os
import signal

import jax
import numpy as np
from tensorboardX.proto.event_pb2 import Event

from crossover_jax.trainer.configs import fashion_mnist
from crossover_jax.trainer.data.convert import read_tfrecord
from crossover_jax.trainer.reporting.report import TAGS

STEPS, BATCH, EXAMPLES = 3, 64, 1100


def small_config(data_dir):
    """Make a config with a small model and few steps, each logged. The last evaluation batch is half empty."""
    config = fashion_mnist.get_config()
    small = {"data_dir": os.fspath(data_dir), "eval_split": f"test[:{EXAMPLES}]"}
    config.dataset.update(small)
    config.model.name, config.model.options = "mlp", {"hidden": (32,)}
    config.batch_size, config.steps, config.log_every, config.eval_batch_size = BATCH, STEPS, 1, 200
    config.simulate, config.schedule.learning_rate, config.checkpoint.every = "yes", 0.02, None
    return config.lock()


def override_config(config, **changes):
    """Return `config` with overrides, in which `sgp__peers=` stands for the key `sgp.peers`."""
    config = config.copy_and_resolve_references()
    config.update_from_flattened_dict({key.replace("__", "."): value for key, value in changes.items()})
    return config


def read_rows(workdir):
    def refuse(constant):
        raise AssertionError(f"{constant} is not JSON")

    return [json.loads(line, parse_constant=refuse) for line in (workdir / "metrics.jsonl").read_text().splitlines()]


def read_scalars(workdir, tags=TAGS):
    """Read a run's TensorBoard scalars as {(name, step): value}. Each must be in a group."""
    (path,) = workdir.glob("events.out.tfevents.*")
    events = [Event.FromString(record) for record in read_tfrecord(path)]
    names = {tag: name for name, tag in tags.items()}
    found = {(value.tag, event.step): value.simple_value for event in events for value in event.summary.value}
    assert all("/" in tag for tag, _ in found)
    return {(names.get(tag, tag), step): value for (tag, step), value in found.items()}


def make_train_arguments(config, tmp_path):
    return [
        f"--workdir={tmp_path / 'run'}",
        f"--config.dataset.data_dir={config.dataset.data_dir}",
        f"--config.dataset.eval_split={config.dataset.eval_split}",
        "--config.model.name=mlp",
        "--config.model.options={'hidden': (32,)}",
        "--config.steps=2",
        "--config.log_every=1",
        "--config.simulate=yes",
    ]


def assert_same_bits(state, other):
    for (path, x), y in zip(jax.tree.leaves_with_path(state), jax.tree.leaves(other), strict=True):
        assert np.asarray(x).tobytes() == np.asarray(y).tobytes(), jax.tree_util.keystr(path)


def drop_timings(rows):
    """Return rows of metrics without the columns that depend on time."""
    return [{key: value for key, value in row.items() if "second" not in key} for row in rows]


def sigterm_at(number):
    """Make a step hook that sends SIGTERM to this process at the given step."""

    def on_step(step):
        if step.number == number:
            os.kill(os.getpid(), signal.SIGTERM)

    return on_step


class Service:
    """A stand-in for `wandb`: a module with `init`, and a run with `log` and `finish`."""

    def __init__(self, error=None):
        self.error, self.rows, self.names, self.is_finished = error, [], [], False
        self.own_step, self.axes = 0, {}

    def init(self, **names):
        self.names.append(names)
        return self

    def define_metric(self, name, step_metric):
        self.axes[name] = step_metric

    def log(self, row, step=None):
        if self.error is not None:
            raise self.error
        step = self.own_step + 1 if step is None else step
        if step > self.own_step:  # the service ignores steps that it has seen
            self.own_step = step
            self.rows.append({"step": step} | row)

    def finish(self):
        self.is_finished = True
