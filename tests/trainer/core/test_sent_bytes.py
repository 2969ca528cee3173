"""What a run says that it has sent, against arithmetic and against the kernel's count."""

import itertools
import json
import pathlib
import subprocess
import sys

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer import checkpoints, tasks
from crossover_jax.trainer.checkpoints.model import open_stored_models
from crossover_jax.trainer.checkpoints.stored_run import rebuild_config
from crossover_jax.trainer.core.averaging import shared_reference
from crossover_jax.trainer.core.evaluate import make_evaluator
from crossover_jax.trainer.core.program import build_program, first_state, place_workers
from crossover_jax.trainer.core.sent_bytes import count_traffic
from crossover_jax.trainer.task import Loss
from crossover_jax.trainer.tasks.nnx import nnx_task
from crossover_jax.workers import consensus

INPUTS = np.random.default_rng(0).normal(size=(3328, 8))
LABELS = (INPUTS[:, 0] * INPUTS[:, 1] > 0).astype(int)
RUN = {"batch_size": 32, "epochs": 1.0, "eval_every": 0.25, "optimizer": "adamw"}  # 100 steps
QUARTER = {"crossover.wire": "int4", "crossover.stream": 4, "relative": True, "adamw.plain": True}
DILOCO = {"algorithm": "diloco", "epochs": 4.0, "eval_every": 1.0}  # 20 outer steps
SMALL_BYTES = 4 * (9 * 512 + 513 * 2)


def perceptron(*widths):
    def model(rngs):
        *hidden, last = (nnx.Linear(*shape, rngs=rngs) for shape in itertools.pairwise([8, *widths, 2]))
        return nnx.Sequential(*(part for layer in hidden for part in (layer, nnx.relu)), last)

    def loss(model, batch):
        return Loss(optax.softmax_cross_entropy_with_integer_labels(model(batch["x"]), batch["y"]))

    train, held_out = ({"x": INPUTS[rows], "y": LABELS[rows]} for rows in (slice(3200), slice(3200, None)))
    return nnx_task(model, loss, train_data=train, eval_data=held_out)


def small():
    return perceptron(512)  # tracing takes its time for each leaf, whatever its size


def wide():
    return perceptron(1024, 1024)


def configured(keys):
    config = trainer.load_config(task=f"{__file__}:small")
    config.update_from_flattened_dict(RUN | {"num_workers": 4, "simulate": "yes", "checkpoint.every": None} | keys)
    return config


def evaluator_of(config, devices):
    workers = place_workers(config, devices)
    program = build_program(config, tasks.make_task(config), workers, 100)
    return make_evaluator(config, program, workers, program.task.eval_data), program, workers


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trainer.train(configured(QUARTER), tmp_path_factory.mktemp("run"))


def test_rows_add_up_to_what_is_known_before_the_run(run):
    last = run[1][-1]
    assert last["sent_bytes/end"] == 1.5 * SMALL_BYTES
    assert last["sent_bytes/evaluation"] == pytest.approx(3 * 1.5 * SMALL_BYTES / 4, rel=0.04)
    assert last["sent_bytes/exchange"] == pytest.approx(100 * SMALL_BYTES / 31, rel=0.1)
    assert last["checkpoint_bytes"] == pytest.approx(4 * SMALL_BYTES, rel=0.01)
    config = configured(QUARTER)
    evaluator, program, _ = evaluator_of(config, jax.devices())
    assert count_traffic(config, program, evaluator, 100).of_run(config, 100).items() <= last.items()


@pytest.mark.parametrize("simulate", ["yes", "no"])
def test_the_last_mean_is_exact_and_a_rounded_one_errs_by_a_hundredth_of_the_way_from_the_reference(run, simulate):
    state, rows = jax.device_get(run)
    evaluator, program, workers = evaluator_of(configured(QUARTER | {"simulate": simulate}), jax.devices()[:8])
    like = cj.abstract_copies(program.shapes, workers, specs=program.specs)
    placed = jax.tree.map(lambda x, shape: jax.device_put(x, shape.sharding), state, like)
    exact = evaluator(100, placed)
    assert exact["eval/mean/loss"] == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-6)
    rounded = evaluator(100, placed, exact=False)
    assert 0 < abs(rounded["eval/mean/loss"] / exact["eval/mean/loss"] - 1) < 0.002

    def flat(tree):
        return np.concatenate([np.reshape(leaf, (len(leaf), -1)) for leaf in jax.tree.leaves(tree)], axis=1)

    params = flat(state.params)
    (mean, _), _ = evaluator.stages.rounded_average((placed.params, placed.model_state), placed.algorithm.reference)
    error = np.linalg.norm(flat(mean)[0] - params.mean(0))
    assert error < 0.01 * np.linalg.norm(params.mean(0) - flat(state.algorithm.reference)[0])
    assert exact["consensus_distance"] == pytest.approx(np.sqrt(params.var(0).sum()), rel=1e-4)
    assert rounded["consensus_distance"] == pytest.approx(np.hypot(exact["consensus_distance"], error), rel=1e-4)


@pytest.mark.parametrize("simulate", ["yes", "no"])
def test_the_default_gossip_evaluates_a_mean_of_16_bits_for_half_the_bytes(simulate):
    config = configured({"algorithm": "crossover_overlap", "simulate": simulate})
    evaluator, program, workers = evaluator_of(config, jax.devices()[:4])
    traffic = count_traffic(config, program, evaluator, 100)
    assert traffic.end == 1.5 * SMALL_BYTES
    assert traffic.evaluation == pytest.approx(traffic.end / 2, rel=0.04)

    state, rng = first_state(program, workers), np.random.default_rng(0)
    for spread in 1e-4, 1.0:  # as in fine-tuning, and after a shock
        noisy = jax.tree.map(lambda x, s=spread: np.float32(rng.normal(x, s)), jax.device_get(state.params))
        params = jax.tree.map(lambda x, old: jax.device_put(x, old.sharding), noisy, state.params)
        (mean, _), _ = evaluator.stages.rounded_average((params, state.model_state), shared_reference(state))
        for found, x in zip(jax.tree.leaves(jax.device_get(mean)), jax.tree.leaves(noisy), strict=True):
            assert (found == found[:1]).all()
            assert np.std(found[0] - x.mean(0)) < 2**-15 * np.abs(x).max() + 0.01 * spread


@pytest.mark.parametrize(("simulate", "steps"), [("no", 60), ("yes", 64)])
def test_diloco_evaluates_where_workers_agree_and_sends_a_mean_only_if_it_ends_elsewhere(simulate, steps, tmp_path):
    keys = {"algorithm": "diloco", "diloco.every": 10, "diloco.stream": False, "diloco.refuse_outliers": True}
    keys["diloco.wire"] = "float32"  # which compiles fastest
    config = configured(keys | {"simulate": simulate, "steps": steps})
    state, rows = trainer.train(config, tmp_path, devices=jax.devices()[:4])
    evaluations = [row for row in rows if "eval/mean/loss" in row and row["step"]]
    assert [row["step"] for row in evaluations] == [30, 50, steps]  # due at 25 and 50
    assert [row["consensus_distance"] > 0 for row in evaluations] == [False, False, steps == 64]
    last = rows[-1]
    assert (last["sent_bytes/evaluation"], last["sent_bytes/end"]) == (0, 1.5 * SMALL_BYTES * (steps == 64))
    evaluator, program, _ = evaluator_of(config, jax.devices()[:4])
    assert count_traffic(config, program, evaluator, steps).of_run(config, 100).items() <= last.items()
    by_mean = evaluator(1, state)  # a step at which workers need not agree
    assert last["eval/mean/loss"] == pytest.approx(by_mean["eval/mean/loss"], rel=1e-6)


def test_an_algorithm_of_a_user_is_counted_in_the_steps_in_which_it_sends(tmp_path):
    def seldom(optimizer):
        return cj.mix_relative(optimizer, cj.every(30, cj.average()))

    _, rows = trainer.train(configured({}), tmp_path, algorithm=seldom)
    assert [row["sent_bytes/exchange"] for row in rows] == [row["step"] // 30 * 1.5 * SMALL_BYTES for row in rows]


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "complex64", "int8", "bool"])
def test_checksums_find_the_worker_that_a_comparison_of_values_finds(dtype):
    equal = np.tile(np.array([[0, 1], [0, 0]], dtype), (4, 1, 1))
    transposed = equal.copy()
    transposed[2] = equal[2].T
    same_values = np.array([[0.0, np.nan], [-0.0, -np.nan]] * 2, np.float32)
    leaves = [equal, transposed, transposed[:, 0, 1], equal[:, :0], same_values]
    assert consensus._first_with_other_checksum(leaves).tolist() == [0, 2, 2, 0, 0]


def launched(folder, keys, *flags):
    """Runs four processes in a network of their own. Returns the last rows, and the bytes that the kernel counted."""
    if subprocess.run(["sh", "-c", "unshare --net ip link set lo up"], capture_output=True).returncode:
        pytest.skip("a network namespace needs root and iproute2")
    command = [sys.executable, "-m", "crossover_jax", "launch", *flags, "--", f"--task={__file__}:wide"]
    command += [f"--workdir={folder}", *(f"--config.{key}={value}" for key, value in (RUN | keys).items())]
    script = 'ip link set lo up && "$@" >&2 && grep lo: /proc/net/dev'
    done = subprocess.run(
        ["unshare", "--net", "sh", "-c", script, "sh", *command], capture_output=True, text=True, timeout=900
    )
    assert done.returncode == 0, done.stderr
    rows = [json.loads(path.read_text().splitlines()[-1]) for path in pathlib.Path(folder).rglob("metrics.jsonl")]
    counted = int(done.stdout.split()[9])
    print(counted, [{key: value for key, value in row.items() if "bytes" in key} for row in rows])
    return rows, counted


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [QUARTER, {"algorithm": "allreduce", "epochs": 0.3}, {"algorithm": "outer", "outer.wire": "int8"}, DILOCO],
    ids=["quarter", "allreduce", "outer", "diloco"],
)
def test_the_kernel_counts_what_a_mesh_reports(keys, tmp_path):
    (row,), counted = launched(tmp_path / "run", keys, "--processes=4", "--devices-per-process=1")
    assert 4 * row["sent_bytes/total"] == pytest.approx(counted, rel=0.1)
    if keys is DILOCO:
        assert row["sent_bytes/evaluation"] == row["sent_bytes/end"] == 0
        record = checkpoints.load_record(tmp_path / "run", 400)
        config = rebuild_config(record)
        models = open_stored_models(tmp_path / "run", record, config, tasks.make_task(config))
        assert models.read().consensus_distance == 0  # each process has written its own worker
    if keys is QUARTER:
        assert counted <= 2 * 4 * row["sent_bytes/exchange"]
        trainer.export(tmp_path / "run", tmp_path / "model", step="last")
        assert f"| loss | {row['eval/mean/loss']:.4f} |" in (tmp_path / "model" / "README.md").read_text()
