"""Runs whose outer steps stream: what they evaluate, send, store and mend."""

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.backends import cpu_hosts
from crossover_jax.migrations.configs import migrate_whole_config
from crossover_jax.trainer import loop
from crossover_jax.trainer.checkpoints.model import read_model, restore
from crossover_jax.trainer.settings.checks import complete_recorded_values
from crossover_jax.trainer.settings.stored import StoredSettings
from tests.trainer.core.test_sent_bytes import INPUTS, LABELS, SMALL_BYTES, configured
from tests.trainer.run.set_ups import share_set_ups
from tests.trainer.settings.resolving import resolve_without_task

RUN = {"algorithm": "diloco", "diloco.every": 8, "steps": 50, "log_every": 25}


def held_out_loss(params):
    x, params = INPUTS[3200:], jax.device_get(params)
    biases, kernels = jax.tree.leaves(params)[::2], jax.tree.leaves(params)[1::2]
    for i, (bias, kernel) in enumerate(zip(biases, kernels, strict=True)):
        x = (np.maximum(x, 0) if i else x) @ kernel + bias
    return float(np.mean(np.logaddexp.reduce(x, axis=1) - x[np.arange(len(x)), LABELS[3200:]]))


def scores(rows):
    return [(row["step"], row["eval/mean/loss"]) for row in rows if "eval/mean/loss" in row and row["step"]]


@pytest.mark.parametrize(
    ("keys", "streams"),
    [({}, True), ({"diloco.stream": False}, False), ({"diloco.every": 7}, False), ({"diloco.isotropic": True}, False)],
)
def test_a_new_run_streams_where_that_suits_but_not_between_cpu_hosts(keys, streams, monkeypatch):
    def resolved():
        return resolve_without_task(configured(RUN | keys)).diloco

    assert (resolved().stream, resolved().refuse_outliers) == (streams, True)
    monkeypatch.setattr(cpu_hosts, "are_in_use", lambda: True)
    assert not resolved().stream


def test_error_feedback_that_diverges_is_refused():
    with pytest.raises(ValueError, match=r"`config.diloco.error_decay` must be at most 0.95 with the wire int2, got 1"):
        resolve_without_task(configured(RUN | {"diloco.error_decay": 1.0}))


def test_a_stored_run_keeps_its_outer_steps():
    stored = StoredSettings(complete_recorded_values(migrate_whole_config({"algorithm": "diloco"})))
    keys = resolve_without_task(configured(RUN), recorded=stored).diloco
    assert (keys.stream, keys.refuse_outliers) == (False, False)


class Killed(Exception):
    pass


@pytest.mark.parametrize("simulate", ["yes", pytest.param("no", marks=pytest.mark.slow)])
def test_evaluations_and_exports_take_phi_until_the_end_and_a_killed_run_resumes_bit_for_bit(simulate, tmp_path):
    config = configured(RUN | {"simulate": simulate, "checkpoint.every": 25, "diloco.wire": "int4"})
    devices = jax.devices()[:4]

    def kill(step):
        if step.number == 30:
            raise Killed

    with share_set_ups():
        whole, rows = trainer.train(config, tmp_path / "whole", devices=devices)
        with pytest.raises(Killed):
            trainer.train(config, tmp_path / "run", devices=devices, on_step=kill)
    (_, of_phi), (_, of_mean) = scores(rows)
    assert of_mean == pytest.approx(held_out_loss(jax.jit(cj.mean_over_workers)(whole.params)), rel=1e-5)
    assert (rows[-1]["sent_bytes/evaluation"], rows[-1]["sent_bytes/end"]) == (0, 1.5 * SMALL_BYTES)
    assert 1 < rows[-1]["sent_bytes/exchange"] / (50 / 8 * 1.5 * SMALL_BYTES / 8) < 1.3  # with scales and norms
    assert rows[-1]["refused_changes"] == 0

    _, _, model = read_model(tmp_path / "run")
    stored = restore(tmp_path / "run", "25").state
    jax.tree.map(
        lambda x, slow: np.testing.assert_array_equal(x, np.asarray(slow)[0]), model.params, stored.algorithm.slow
    )
    assert of_phi == pytest.approx(held_out_loss(model.params), rel=1e-5)
    resumed, _ = trainer.train(config, tmp_path / "run", devices=devices)
    jax.tree.map(np.testing.assert_array_equal, resumed, whole)
    assert of_mean == pytest.approx(held_out_loss(read_model(tmp_path / "run")[2].params), rel=1e-5)


@pytest.mark.parametrize("simulate", ["no", pytest.param("yes", marks=pytest.mark.slow)])
def test_a_worker_whose_phi_differs_is_named_and_mended(simulate, tmp_path, monkeypatch, capsys):
    step = loop.Loop.step

    def shifted(leaf):
        leaf = np.array(leaf)
        leaf[0] += 1e-3
        return leaf

    def with_fault(self, number, *arguments):
        state = step(self, number, *arguments)
        if number != 10:
            return state
        slow = jax.tree.map(lambda x: jax.device_put(shifted(x), x.sharding), state.algorithm.slow)
        return state._replace(algorithm=state.algorithm._replace(slow=slow))

    monkeypatch.setattr(loop.Loop, "step", with_fault)
    state, rows = trainer.train(configured(RUN | {"simulate": simulate}), tmp_path, devices=jax.devices()[:4])
    cj.check_copies(state.algorithm.slow)
    output = capsys.readouterr().out
    assert output.count("the shared weights of worker") == 1
    assert "at step 25, the shared weights of worker 0 differ from those of worker 1, first in weights/" in output
    assert rows[-1]["sent_bytes/evaluation"] == 2 * SMALL_BYTES + 4  # φ, its momentum and a counter


@pytest.mark.parametrize(
    "keys", [{"simulate": "no"}, pytest.param({"diloco.stream": False}, marks=pytest.mark.slow)], ids=str
)
def test_the_last_evaluation_and_the_export_leave_out_a_worker_that_fails_in_the_last_step(
    keys, tmp_path, monkeypatch, capsys
):
    step, expected = loop.Loop.step, []

    def with_fault(self, number, *arguments):
        state = step(self, number, *arguments)
        if number != 50:
            return state
        fast, slow = jax.tree.map(np.array, (state.params, state.algorithm.slow))
        expected.append(jax.tree.map(lambda x, shared: (x[1:].sum(0) + shared[0]) / 4, fast, slow))
        spoiled = jax.tree.map(lambda x: np.concatenate([1000 * x[:1], x[1:]]), fast)
        return state._replace(params=jax.device_put(spoiled, jax.tree.map(lambda x: x.sharding, state.params)))

    monkeypatch.setattr(loop.Loop, "step", with_fault)
    config = configured(RUN | {"checkpoint.every": 50} | keys)
    state, rows = trainer.train(config, tmp_path, devices=jax.devices()[:4])
    assert "at step 50, the final model leaves out the last changes of worker 0, because" in capsys.readouterr().out
    assert rows[-1]["eval/mean/loss"] == pytest.approx(held_out_loss(expected[0]), rel=1e-5)
    for model in (read_model(tmp_path)[2].params, cj.mean_over_workers(state.params)):
        assert held_out_loss(model) == pytest.approx(held_out_loss(expected[0]), rel=1e-5)


def equal_steps_in_every_20th_call(learning_rate):
    ones = optax.stateless(lambda grads, _: optax.tree.ones_like(grads))
    return optax.MultiSteps(optax.chain(ones, optax.sgd(1e-3)), 20)


@pytest.mark.slow
def test_all_weights_train_with_an_optimizer_that_accumulates_for_a_whole_period(tmp_path):
    keys = {"diloco.every": 20, "diloco.momentum": 0.0, "diloco.wire": "float32", "steps": 61, "checkpoint.every": 61}
    config = configured(RUN | keys | {"optimizer": f"{__file__}:equal_steps_in_every_20th_call"})
    first = []
    state, _ = trainer.train(
        config, tmp_path, on_checkpoint=lambda step, _: step or first.append(restore(tmp_path, "0").state.params)
    )
    moved = jax.tree.map(lambda old, new: np.asarray(old) - np.asarray(new), first[0], state.params)
    moved = np.concatenate(jax.tree.leaves(moved), axis=None)
    assert np.mean(np.isclose(moved, 3e-3, atol=1e-6)) > 0.9
    assert moved.min() == pytest.approx(2e-3, abs=1e-6)  # the last update of one segment is under way
