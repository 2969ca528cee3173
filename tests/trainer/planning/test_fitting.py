"""Sequence, batch, epochs and warm-up follow the data and the devices. The oracle is the rule in the docs."""

import json

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer.core.program import count_steps
from crossover_jax.trainer.settings import fitting, search
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import choose_defaults, pin_inputs
from crossover_jax.trainer.settings.stored import StoredSettings, restore_plan
from tests.trainer import line
from tests.trainer.settings.resolving import ONE_DEVICE, resolve_without_task, settle


def resolved(cluster, stored=None, **keys):
    """Return the plan of a run that fits nothing to its data."""
    return resolve_without_task(trainer.load_config(**keys), cluster, StoredSettings(stored or {}))


def unfitted(cluster, stored=None, **keys):
    """Return a plan as the recipe gets it."""
    config = restore_plan(make_request(trainer.load_config(**keys)), StoredSettings(stored or {}))
    return search.choose_workers(choose_defaults(pin_inputs(config)), cluster)


@pytest.mark.parametrize(
    ("num_images", "hosts", "devices", "keys", "expected"),
    [
        (300, 1, 1, {}, (32, 10)),
        (40, 1, 1, {}, (8, 13)),
        (300, 8, 1, {}, (64, 14)),
        (10**4, 4, 8, {}, (256, 10)),
        (10**6, 4, 8, {}, (1024, 10)),
        (40, 1, 1, {"batch_size": 20}, (20, 32)),
        (40, 1, 1, {"epochs": 2}, (8, 2)),
        (40, 1, 1, {"steps": 5}, (32, 10)),
    ],
)
@pytest.mark.finetuning
def test_images_get_steps_first_and_then_full_devices(num_images, hosts, devices, keys, expected):
    cluster = ONE_DEVICE._replace(num_hosts=hosts, devices_per_host=devices)
    config = fitting.fit_to_examples(unfitted(cluster, config="images", **keys), num_images, cluster)
    assert (config.batch_size, config.epochs) == expected


@pytest.mark.finetuning
def test_a_stored_run_keeps_its_recipe():
    stored = as_json(resolved(ONE_DEVICE, config="images"))
    assert as_json(fitting.fit_to_examples(unfitted(ONE_DEVICE, stored, config="images"), 40, ONE_DEVICE)) == stored


def test_a_task_keeps_the_batch_that_it_has_read():
    for task, expected in [(line.make_task, 32), (lambda config: config.batch_size and line.make_task(), 128)]:
        config, _, _ = settle(trainer.load_config(task=task), ONE_DEVICE, jax.devices()[:1])
        assert config.batch_size == expected


def test_the_last_partial_batch_is_a_step():
    config = fitting.fit_to_examples(unfitted(ONE_DEVICE, task="mine.py", batch_size=120, epochs=1), 256, ONE_DEVICE)
    assert count_steps(config, range(256)) == 3


@pytest.mark.parametrize(
    ("keys", "eval_every"), [({"epochs": 5}, 0.25), ({"steps": 200}, 0.1), ({"epochs": 40}, 1)], ids=str
)
def test_a_run_has_at_least_min_evaluations(keys, eval_every):
    config = unfitted(ONE_DEVICE, batch_size=40, min_evaluations=20, **keys)
    assert fitting.fit_to_examples(config, 4000, ONE_DEVICE).eval_every == pytest.approx(eval_every)


def test_early_stopping_gets_the_evaluations_that_it_needs_on_a_stream(tmp_path, capsys):
    def overshooting():  # the training examples pull the weight to 2, past the 1 of those that are held out
        return trainer.Task(
            init=lambda key: {"weight": jax.numpy.zeros(())},
            loss=lambda variables, batch, **_: (variables.params["weight"] - batch["y"]) ** 2,
            train_data=lambda: iter([{"y": 2.0}] * 64),
            eval_data={"y": np.ones(8)},
        )

    keys = {"task": overshooting, "steps": 400, "batch_size": 4, "simulate": "yes", "schedule.learning_rate": 0.02}
    _, rows = trainer.train(trainer.load_config(**keys, early_stopping=3), tmp_path)
    assert rows[-1]["step"] < 200
    assert min(row.get("eval/mean/loss", 1) for row in rows) < 0.02
    stored = json.loads((tmp_path / "config.json").read_text())
    assert resolved(ONE_DEVICE, stored, **keys).eval_every == stored["eval_every"]
    fitting.fit_to_examples(unfitted(ONE_DEVICE, **keys, early_stopping=3, eval_every=1), 4000, ONE_DEVICE)
    assert "WARNING: too few evaluations for early stopping: pass --config.eval_every=0.013" in capsys.readouterr().out
