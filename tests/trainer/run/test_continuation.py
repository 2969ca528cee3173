"""A run notices that its task or its data have changed, and says what follows from that."""

import pathlib
import re
import sys
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer.cli.train import main
from crossover_jax.trainer.tasks import fingerprint
from crossover_jax.trainer.tasks.checks import complete_task
from crossover_jax.trainer.tasks.fingerprint import changed_fields, compute_fingerprint
from tests.trainer import line
from tests.trainer.helpers import sigterm_at
from tests.trainer.run.small import task_with, train, warnings_in


def task_of(activation=jax.nn.relu, scale=1.0, table=1.0, first=0.1, noise=0.1, label=0.0, given=0.0, **fields):
    """New functions at each call, as when a notebook's cell is run again."""
    weights = np.full(24, table, np.float32)
    inner = jax.jit(lambda slope: slope * weights)
    labels = np.ones(2048, np.float32)
    labels[1] = label  # not in the sample of the data's digest

    def loss(variables, batch, **_):
        return scale * (activation(batch["x"] @ inner(variables.params["slope"])) - batch["y"]) ** 2

    return task_with(
        init=lambda key: {"slope": first * jax.random.normal(key, (24,))},
        loss=loss,
        train_data={"x": np.ones((2048, 24), np.float32), "y": labels},
        preprocess=lambda example, rng: example | {"y": example["y"] + (noise * rng.normal() if rng else 0.0)},
        pretrained=trainer.Variables({"slope": np.full(24, given, np.float32)}),
        **fields,
    )


@pytest.mark.parametrize(
    ("change", "fields"),
    [
        ({}, []),
        ({"activation": jnp.tanh}, ["loss"]),
        ({"scale": 2.0}, ["loss"]),
        ({"table": 2.0}, ["loss"]),
        ({"first": 0.2}, ["init"]),
        ({"noise": 0.2}, ["preprocess"]),
        ({"label": 1.0}, ["train_data"]),
        ({"given": 1.0}, ["pretrained"]),
        ({"best": "loss"}, ["best"]),
        ({"classes": ["b", "a"]}, ["classes"]),
    ],
)
def test_each_change_of_a_task_is_found(change, fields):
    before, now = (
        compute_fingerprint(complete_task(task, 4), 4, augments=True) for task in (task_of(), task_of(**change))
    )
    assert changed_fields(before, now) == fields


def line_to(target):
    """The optimum of every weight is `target`, which only the loss knows."""
    return task_with(
        loss=lambda variables, batch, **_: jnp.square(variables.params["slope"] - target).sum()[None] + 0 * batch["y"]
    )


def stop_after_a_step(*args, **keys):
    with pytest.raises(trainer.Preempted):
        train(*args, on_step=sigterm_at(1), **keys)


def test_an_edited_loss_needs_a_flag_and_steps_to_train_it(tmp_path):
    run = tmp_path / "run"
    stop_after_a_step(run, line_to(1.0), epochs=10.0)
    with pytest.raises(ValueError, match=r"differs in `loss`.*--allow_config_change=task"):
        train(run, line_to(-1.0), epochs=12.0, allow=["epochs"])
    state, _ = train(run, line_to(-1.0), epochs=10.0, allow=["task"])
    np.testing.assert_allclose(state.params["slope"], -1, atol=0.05)
    train(run, line_to(-1.0), epochs=10.0)
    with pytest.raises(ValueError, match=r"already complete.*the new task"):
        train(run, line_to(1.0), epochs=10.0, allow=["task"])


TASK = """
import dataclasses, jax
from tests.trainer import line
import scale_of_loss

def make_task():
    task = line.make_task()
    return dataclasses.replace(task, loss=lambda *args, **keys: scale_of_loss.SCALE * 1.0 * task.loss(*args, **keys))
"""


@pytest.mark.parametrize("edited", [None, "mine.py", "scale_of_loss.py"])
def test_after_an_upgrade_only_edited_files_count(edited, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    pathlib.Path("mine.py").write_text(TASK)
    pathlib.Path("scale_of_loss.py").write_text("SCALE = 1.0")
    stop_after_a_step("run", "mine.py")
    del sys.modules["scale_of_loss"]
    monkeypatch.setattr(fingerprint, "code_version", lambda: "newer")
    monkeypatch.setattr(fingerprint, "hash_function", lambda *_: "another trace")
    if edited is None:
        assert train("run", "mine.py")[1][-1]["step"] == 8
    else:
        pathlib.Path(edited).write_text(pathlib.Path(edited).read_text().replace("1.0", "10.0"))
        with pytest.raises(ValueError, match="--allow_config_change=task"):
            train("run", "mine.py")
    del sys.modules["scale_of_loss"]


def test_an_edited_optimizer_needs_a_flag(tmp_path):
    file = tmp_path / "mine.py"
    file.write_text("import optax\ndef make_optimizer(rate): return optax.sgd(rate, 0.9)")
    stop_after_a_step(tmp_path / "run", optimizer=str(file))
    file.write_text(file.read_text().replace("0.9", "0.5"))
    with pytest.raises(ValueError, match=r"another update.*--allow_config_change=optimizer"):
        train(tmp_path / "run", optimizer=str(file))
    assert train(tmp_path / "run", optimizer=str(file), allow=["optimizer"])[1][-1]["step"] == 8


def counting_task(num_examples, value=0):
    """Its state counts how often each example was trained."""

    def loss(variables, batch, **_):
        counts = variables.state.at[batch["number"]].add(1)
        return trainer.Loss((variables.params.sum() - batch["y"]) ** 2, state=counts)

    def examples(count):
        return {"number": np.arange(count), "y": np.full(count, value, np.float32)}

    variables = trainer.Variables(np.ones(8, np.float32), np.zeros(256, np.float32))
    return trainer.Task(init=lambda _: variables, loss=loss, train_data=examples(num_examples), eval_data=examples(8))


def test_appended_examples_that_are_not_trained_are_counted_and_the_advice_trains_them(tmp_path, capsys):
    before, _ = train(tmp_path, counting_task(96))
    after, _ = train(tmp_path, counting_task(256), allow=["data"])
    (warning,) = warnings_in(capsys)
    assert f"leave out {np.sum(after.model_state == before.model_state)} of the 256" in warning
    steps, allowed = re.search(r"steps=(\d+) .*change=(\S+),", warning).groups()
    config = trainer.load_config(
        task=counting_task(256), num_workers=1, batch_size=32, steps=int(steps), schedule={"learning_rate": 0.1}
    )
    last, _ = trainer.train(
        config, tmp_path, devices=jax.devices()[:1], resume=trainer.Resume(allow=allowed.split(","))
    )
    assert np.all(last.model_state > 0)


@pytest.mark.parametrize(("value", "rate", "key"), [(1, 0.1, "data"), (0, 0.2, "schedule.learning_rate")])
def test_a_complete_run_does_not_pass_its_results_off_as_new_ones(value, rate, key, tmp_path, capsys):
    _, rows = train(tmp_path, counting_task(96))
    old_loss = f"{rows[-1]['eval/mean/loss']:.4f}"
    assert old_loss in capsys.readouterr().out
    config = (tmp_path / "config.json").read_text()
    with pytest.raises(ValueError, match=f"already complete, .* the new {key}: .*export {tmp_path} MODEL"):
        train(tmp_path, counting_task(96, value), rate=rate, allow=[key])
    assert old_loss not in capsys.readouterr().out
    assert (tmp_path / "config.json").read_text() == config


def test_a_stopped_run_names_the_folder_that_it_has_chosen(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        main([f"--task={line.__file__}", "--config.simulate=yes"], train=partial(trainer.train, on_step=sigterm_at(1)))
    (workdir,) = (tmp_path / "runs").iterdir()
    assert f"the same command with --workdir=runs/{workdir.name} goes on" in capsys.readouterr().out
