"""The trainer inside a user's program: its functions, its errors, and what it leaves behind."""

import ast
import contextlib
import logging
import os
import pathlib
import pickle
import sys
import warnings

import absl.logging
import cloudpickle
import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.quiet import silence_orbax
from tests.trainer.run.small import task_with, train


@pytest.mark.parametrize("library", [pickle, cloudpickle])
def test_every_public_name_can_be_sent_to_a_process_pool(library):
    for name in trainer.__all__:
        assert pickle.loads(library.dumps(getattr(trainer, name))) is getattr(trainer, name)


def test_help_and_type_checkers_know_the_public_functions():
    assert "on_step: " in trainer.train.__doc__
    assert "merge: " in trainer.export.__doc__
    stub = ast.parse(pathlib.Path(trainer.__file__).with_suffix(".pyi").read_text())
    imports = [node for node in stub.body if isinstance(node, ast.ImportFrom) and node.module != "typing"]
    declared = {alias.asname: node.module for node in imports for alias in node.names}
    assert declared == {name: f"{trainer.__name__}.{home}" for name, home in trainer._HOMES.items()}


def process_settings():
    loggers = [logging.getLogger(), logging.getLogger("asyncio"), absl.logging.get_absl_handler()]
    return {
        "hook": sys.unraisablehook,
        "warnings": [entry for entry in warnings.filters if "coroutine" in str(entry)],  # imports add others
        "environment": {name: value for name, value in os.environ.items() if name.startswith(("XLA", "JAX"))},
        "logging": (logging.raiseExceptions, [list(logger.filters) for logger in loggers]),
        "jax": {name: value for name, value in jax.config.values.items() if "cache" in name},
    }


def test_a_run_and_an_export_leave_the_process_as_it_was(tmp_path, monkeypatch):
    silence_orbax.cache_clear()  # a command, run by an earlier test, keeps its changes
    monkeypatch.delenv("XLA_CLIENT_MEM_FRACTION", raising=False)
    monkeypatch.setattr(logging, "raiseExceptions", True)
    before = process_settings()
    during = []
    with pytest.raises(ZeroDivisionError):
        train(tmp_path / "run", on_step=lambda _: 1 / 0)
    assert process_settings() == before
    train(tmp_path / "run", on_step=lambda _: during.append(process_settings()))
    trainer.export(tmp_path / "run", tmp_path / "model")
    assert process_settings() == before
    assert all(during[0][part] != before[part] for part in ("hook", "warnings", "environment", "logging"))


@pytest.mark.parametrize("kind", [ValueError, OSError])
def test_the_log_has_the_traceback_of_what_looks_like_a_mistake(kind, tmp_path):
    def faulty_hook(_):
        raise kind("a bug")

    with pytest.raises(kind):
        train(tmp_path, on_step=faulty_hook)
    log = (tmp_path / "logs/process-0.log").read_text()
    assert "in faulty_hook" in log
    assert log.endswith("ERROR a bug\n")


def test_an_error_of_orbax_is_not_taken_for_damage(tmp_path, monkeypatch):
    def fail_with(kind):
        def changed_api(*_, **__):
            raise kind("another argument")

        monkeypatch.setattr(ocp.PyTreeCheckpointHandler, "metadata", changed_api)
        monkeypatch.setattr(ocp.PyTreeCheckpointHandler, "restore", changed_api)

    run = tmp_path / "run"
    train(run, checkpoint__every=4)
    for read in (lambda: trainer.export(run, tmp_path / "model"), lambda: train(run, checkpoint__every=4)):
        fail_with(TypeError)
        with pytest.raises(TypeError, match=r"another argument\nThis is no sign of damage.*orbax-checkpoint"):
            read()
        fail_with(KeyError)  # which a damaged file causes too
        with pytest.raises((checkpoints.Damaged, ValueError), match=r"All fail alike \(KeyError") as caught:
            read()
        assert "changed_api" in str(caught.getrepr(style="native"))
    assert checkpoints.steps(run) == [4, 8]


def test_all_code_of_a_user_s_is_ordinary_jax(tmp_path):
    bits, exported = [], []
    task = task_with(
        preprocess=lambda example, rng: {"x": jnp.asarray(example["x"]) * 1.0, "y": jnp.add(example["y"], 0)},
        scores=lambda means: {"rmse": jnp.sqrt(means["loss"])},
        export=lambda trained: exported.append(jnp.linalg.norm(trained.variables.params["slope"])),
    )
    state, rows = train(
        tmp_path / "run", task, log_every=1, on_step=lambda step: bits.append(step.metrics["loss"].mean() / 0.693)
    )
    trainer.export(tmp_path / "run", tmp_path / "model", task=task)
    np.testing.assert_allclose(bits, [row["train/loss"] / 0.693 for row in rows], rtol=1e-5)
    assert rows[-1]["rmse"] == pytest.approx(rows[-1]["eval/mean/loss"] ** 0.5)
    assert exported == [pytest.approx(np.linalg.norm(state.params["slope"]))]


@pytest.mark.parametrize("devices", [1, 2])
def test_the_loop_itself_makes_no_transfer_by_accident(devices, tmp_path):
    with contextlib.ExitStack() as stack:

        def forbid_transfers(_):
            stack.enter_context(jax.transfer_guard("disallow"))

        _, rows = train(tmp_path, num_workers=2, devices=devices, on_step=forbid_transfers)
    assert "eval/mean/loss" in rows[-1]
