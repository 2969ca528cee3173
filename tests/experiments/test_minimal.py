"""The minimal trainer: its steps are numpy's, and a resumed run of two processes has the bits of an undisturbed one."""

import ast
import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import linen as nn

import crossover_jax as cj
from experiments import minimal
from tests.pages import ROOT
from tests.trainer import made_up
from tests.trainer.launchers import free_port

WORKERS, STEPS, RATE = 4, 3, 0.1
MODEL = minimal.ResNet(10)


def list_mixing_matrices(algorithm, modules, step):
    """Return the matrix that mixes each module's parameters after this step."""
    identity = np.eye(WORKERS)
    if algorithm == "allreduce":  # the workers begin equal, so this averages their gradients
        return [np.full_like(identity, 1 / WORKERS)] * len(modules)
    if algorithm == "sgp":
        return [(identity + np.roll(identity, 2 ** (step % 2), axis=0)) / 2] * len(modules)
    peers, table = cj.topology.balanced(WORKERS, 16).receive_from[:, 0], cj.topology.sample(len(modules), 16)
    return [(identity + identity[peers[p]]) / 2 for p in table[step]]


@jax.jit
@jax.vmap
def compute_gradients(params, images, labels):
    def loss_fn(params):
        logits, _ = MODEL.apply({"params": params}, images, train=True, mutable="batch_stats")
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    return jax.grad(loss_fn)(params)


@pytest.mark.parametrize(("algorithm", "num_devices"), [("paper", 8), ("sgp", 1), ("allreduce", 2)])
def test_steps_are_those_of_numpy_s_mixing_matrices(algorithm, num_devices, monkeypatch):
    devices = jax.devices()[:num_devices]
    monkeypatch.setattr(jax, "devices", lambda *_: devices)
    monkeypatch.setattr(jax, "device_count", lambda *_: num_devices)
    rng = np.random.default_rng(0)
    images, labels = rng.integers(256, size=(STEPS, WORKERS, 8, 12, 12, 1)), rng.integers(10, size=(STEPS, WORKERS, 8))
    variables = jax.jit(MODEL.init, static_argnums=2)(jax.random.key(0), images[0, 0], False)
    tx = minimal.make_optimizer(algorithm, optax.sgd(RATE), variables["params"], WORKERS)
    workers = minimal.make_workers(WORKERS)
    state = cj.copies(minimal.TrainState.create(apply_fn=MODEL.apply, tx=tx, **variables), workers)
    step = cj.per_worker(minimal.train_step, workers, split=["batch"])
    for t in range(STEPS):
        before = jax.tree.map(np.array, state.params)
        state, _ = step(state, (np.concatenate(images[t]), np.concatenate(labels[t])))
        grads = jax.device_get(compute_gradients(before, images[t], labels[t]))
        for module, matrix in zip(before, list_mixing_matrices(algorithm, before, t), strict=True):
            for x, g, found in zip(
                *(jax.tree.leaves(tree[module]) for tree in (before, grads, state.params)), strict=True
            ):
                np.testing.assert_allclose(found, np.tensordot(matrix, x - RATE * g, 1), atol=1e-4)


def run_two_processes(folder, *flags):
    command = [sys.executable, ROOT / "experiments/minimal.py", f"--coordinator=127.0.0.1:{free_port()}", *flags]
    env = os.environ | {"PYTHONPATH": str(ROOT), "JAX_NUM_CPU_DEVICES": "1"}
    options = {"cwd": folder, "env": env, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    hosts = [subprocess.Popen([*command, "--num_processes=2", f"--process_id={i}"], **options) for i in range(2)]
    outputs = [host.communicate(timeout=600)[0] for host in hosts]
    assert [host.returncode for host in hosts] == [0, 0], outputs
    return outputs[0]


def read_bits(checkpoint):
    with ocp.PyTreeCheckpointer() as checkpointer:
        shapes = checkpointer.metadata(checkpoint).item_metadata.tree
        as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(restore_type=np.ndarray), shapes)
        return jax.tree.map(lambda x: x.tobytes(), checkpointer.restore(checkpoint, restore_args=as_numpy))


@pytest.mark.parametrize("algorithm", ["paper", pytest.param("advised", marks=pytest.mark.slow)])
def test_two_processes_learn_and_resume_bitwise(algorithm, tmp_path, monkeypatch):
    monkeypatch.setattr(made_up, "NUM_TRAIN", 640)
    monkeypatch.setattr(made_up, "NUM_TEST", 100)
    made_up.prepare(tmp_path / "data", scratch=tmp_path)
    flags = f"--algorithm={algorithm}", "--num_workers=2", "--batch_size=16", "--epochs=2", "--workdir=run"
    last_line = run_two_processes(tmp_path, *flags).splitlines()[-1]
    assert float(last_line.partition("accuracy ")[2].partition("%")[0]) > 40  # chance is 10
    expected = read_bits(tmp_path / "run/2/default")
    shutil.rmtree(tmp_path / "run/2")
    output = run_two_processes(tmp_path, *flags)
    assert "resuming after epoch 1" in output
    assert last_line in output
    assert read_bits(tmp_path / "run/2/default") == expected


@pytest.fixture
def run_small(tmp_path, monkeypatch):
    """Run the program in this process, on eight made-up images and without compiling its step."""
    images = np.zeros((8, 4, 4, 1), np.uint8), np.zeros(8, np.int32)
    builder = SimpleNamespace(info=SimpleNamespace(features={"label": SimpleNamespace(num_classes=2)}))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(minimal.tfds, "builder", lambda *_, **__: builder)
    monkeypatch.setattr(minimal, "read_split", lambda *_: images)
    monkeypatch.setattr(minimal, "Block", lambda *_: lambda x, train: nn.BatchNorm(not train)(x))
    monkeypatch.setattr(minimal, "make_workers", lambda workers: workers)
    monkeypatch.setattr(cj, "per_worker", lambda *_, **__: lambda state, batch: (state, np.zeros(2)))

    def run(*flags):
        monkeypatch.setattr(sys, "argv", ["", "--num_workers=2", "--batch_size=4", "--algorithm=sgp", *flags])
        minimal.main()

    return run


def test_a_run_resumes_only_with_its_own_flags(run_small, capsys):
    run_small("--workdir=run")
    for flag in ("--batch_size=2", "--algorithm=allreduce", "--epochs=5", "--learning_rate=1", "--num_workers=4"):
        with pytest.raises(ValueError, match=f"has {flag.partition('=')[0]}=.*new --workdir"):
            run_small("--workdir=run", flag)
    run_small("--workdir=run", "--data_dir=moved")
    assert "resuming after epoch 3" in capsys.readouterr().out


def test_a_bucket_reaches_orbax_as_it_is_and_other_odd_folders_are_refused(run_small, monkeypatch):
    monkeypatch.setattr(ocp, "CheckpointManager", lambda folder, **_: sys.exit(str(folder)))
    with pytest.raises(SystemExit, match=r"^gs://bucket/run$"):
        run_small("--workdir=gs://bucket/run")
    for folder in ("lr[0.1]", "s3://bucket/run"):
        with pytest.raises(ValueError, match="--workdir must be"):
            run_small(f"--workdir={folder}")


@pytest.mark.parametrize(("tasks", "expected"), [(4, list(range(8))), (32, None)])
def test_under_slurm_a_host_s_only_process_takes_all_its_gpus(tasks, expected, run_small, monkeypatch):
    for name, value in {"STEP_NUM_TASKS": tasks, "STEP_NUM_NODES": 4, "GPUS_ON_NODE": 8}.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))
    calls = []
    monkeypatch.setattr(jax.distributed, "initialize", lambda *arguments: calls.append(arguments))
    monkeypatch.setattr(minimal, "train", lambda _: None)
    run_small()
    assert calls == [(None, tasks, None, expected)]


def test_the_file_is_short_and_imports_only_the_top_of_the_library():
    source = (ROOT / "experiments/minimal.py").read_text()
    imports = [
        ast.unparse(node) for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Import | ast.ImportFrom)
    ]
    assert [line for line in imports if "crossover_jax" in line or "experiments" in line] == [
        "import crossover_jax as cj"
    ]
    assert len(source.splitlines()) < 220
