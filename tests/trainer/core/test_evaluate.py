"""Evaluation in pieces, against numpy on the whole set."""

import dataclasses
import importlib
import threading

import jax
import numpy as np
import pytest
import scipy.special

import crossover_jax as cj
from crossover_jax.costs.compiled import traffic
from crossover_jax.trainer import data, preflight
from crossover_jax.trainer.configs import fashion_mnist, imagenet
from crossover_jax.trainer.core import evaluate, worker_sample
from crossover_jax.trainer.core.program import make_program, place_workers

RNG = np.random.default_rng(0)
EXAMPLES = 100  # three batches of 32, and four examples
IMAGES = dataclasses.replace(
    data.DATASETS["fashion_mnist"],
    source=data.Arrays(RNG.integers(0, 256, (EXAMPLES, 28, 28, 1), np.uint8), RNG.integers(0, 10, EXAMPLES, np.int32)),
)


def linear(num_workers, num_devices, eval_batch_size=32, fsdp=1):
    """An evaluator of a linear model, the program, and the shapes of the state."""
    config = fashion_mnist.get_config()
    config.model.name = "mlp"
    config.model.options = {"hidden": ()}
    config.algorithm = "alone"
    config.num_workers = num_workers
    config.inner.fsdp = fsdp
    config.eval_batch_size = eval_batch_size
    workers = place_workers(config, jax.devices()[:num_devices])
    program = make_program(config, IMAGES, workers, 10)
    like = cj.abstract_copies(program.shapes, workers, specs=program.specs)
    return evaluate.make_evaluator(config, program, workers, IMAGES), like


def random_state(like):
    def draw(x):
        return jax.device_put(RNG.normal(0, 0.1, x.shape).astype(x.dtype), x.sharding)

    return jax.tree.map(draw, like)


@pytest.mark.parametrize(("num_devices", "fsdp"), [(1, 1), (4, 1), (16, 2)], ids=["simulated", "mesh", "sharded"])
def test_every_worker_is_evaluated_on_every_example_by_what_was_compiled_ahead(num_devices, fsdp):
    evaluator, like = linear(4, num_devices, fsdp=fsdp)
    assert all(isinstance(stage, jax.stages.Compiled) for stage in evaluator.compile(like) if stage is not None)
    state = random_state(like)
    calls = []
    with jax.transfer_guard("disallow"):
        row = evaluator(7, state, lambda: calls.append(None))
    assert len(calls) == (4 if num_devices == 1 else 4 + 13)  # a mesh reads again, eight examples at a time

    bias, kernel = sorted(jax.device_get(jax.tree.leaves(state.params)), key=np.ndim)
    image, label = IMAGES.source
    pixels = (image.reshape(EXAMPLES, -1) / 255 - IMAGES.mean[0]) / IMAGES.std[0]
    logits = pixels @ kernel + bias[:, None]
    accuracies = (logits.argmax(-1) == label).mean(1)
    assert accuracies.min() < accuracies.max()
    of_mean = scipy.special.log_softmax(logits.mean(0), axis=-1)
    expected = {
        "eval/workers/accuracy": accuracies.mean(),
        "eval/workers/accuracy_min": accuracies.min(),
        "eval/workers/accuracy_max": accuracies.max(),
        "eval/mean/accuracy": (of_mean.argmax(-1) == label).mean(),
        "eval/mean/loss": -of_mean[np.arange(EXAMPLES), label].mean(),
        "consensus_distance": np.sqrt(kernel.var(0).sum() + bias.var(0).sum()),
    }
    assert {name: row[name] for name in expected} == pytest.approx(expected, rel=1e-5)


def accuracies_in_numpy(state, places):
    """Of the averaged model, and of each worker."""
    bias, kernel = sorted(jax.device_get(jax.tree.leaves(state.params)), key=np.ndim)
    image, label = (array[places] for array in IMAGES.source)
    logits = (image.reshape(len(label), -1) / 255 - IMAGES.mean[0]) / IMAGES.std[0] @ kernel + bias[:, None]
    return (logits.mean(0).argmax(-1) == label).mean(), (logits.argmax(-1) == label).mean(1)


@pytest.mark.parametrize("num_devices", [1, 4], ids=["simulated", "mesh"])
def test_before_the_end_workers_differ_from_the_averaged_model_as_they_do_on_a_sample(num_devices):
    evaluator, like = linear(4, num_devices)
    evaluator.compile(like)
    state = random_state(like)
    whole = evaluator(7, state)
    evaluator.sample = worker_sample.Sample(IMAGES, np.arange(0, EXAMPLES, 3))
    assert evaluator(7, state) == whole
    row = evaluator(7, state, exact=False)
    assert row.pop("eval/worker_sample_size") == 34
    assert row.keys() == whole.keys()
    assert row["eval/mean/loss"] == whole["eval/mean/loss"]
    of_mean, of_each = accuracies_in_numpy(state, evaluator.sample.places)
    expected = np.maximum(whole["eval/mean/accuracy"] + of_each - of_mean, 0)
    estimates = [row[f"eval/workers/accuracy{end}"] for end in ("_min", "", "_max")]
    assert estimates == pytest.approx([expected.min(), expected.mean(), expected.max()])


@pytest.mark.parametrize("num_devices", [1, 4], ids=["simulated", "mesh"])
def test_equal_workers_are_evaluated_without_a_mean(num_devices):
    evaluator, like = linear(4, num_devices)
    evaluator.stages = evaluator.compile(like)._replace(average=pytest.fail)
    state = jax.tree.map(lambda x: jax.device_put(np.asarray(x)[[0] * 4], x.sharding), random_state(like))
    with jax.transfer_guard("disallow"):
        row = evaluator.at_start(state)
    assert row["eval/mean/accuracy"] == accuracies_in_numpy(state, ...)[0]


def test_a_single_worker_is_evaluated_once():
    evaluator, like = linear(1, 1)
    calls = []
    row = evaluator(7, random_state(like), lambda: calls.append(None))
    assert len(calls) == 4
    assert row["eval/workers/loss_max"] == row["eval/mean/loss"]
    assert row["consensus_distance"] == 0


@pytest.mark.parametrize(("num_workers", "num_devices", "fsdp"), [(16, 16, 1), (4, 16, 2)])
def test_nothing_but_one_mean_leaves_a_worker(num_workers, num_devices, fsdp):
    evaluator, like = linear(num_workers, num_devices, fsdp=fsdp)
    stages = evaluator.compile(like)

    def sent(stage):
        return sum(kind.bytes_per_worker for kind in traffic(stage.as_text(), evaluator.sharding.mesh))

    assert sent(stages.average) == pytest.approx(2 * (1 - 1 / num_workers) * 4 * 7850, rel=0.01)
    assert sent(stages.of_mean) == sent(stages.of_workers) == 0


def test_an_evaluation_that_is_ended_between_batches_leaves_no_thread():
    evaluator, like = linear(4, 1)
    state = random_state(like)
    before = set(threading.enumerate())
    during = set()

    def end():
        during.update(threading.enumerate())
        raise InterruptedError

    with pytest.raises(InterruptedError):
        evaluator(7, state, end)
    assert during - before
    assert set(threading.enumerate()) <= before


def memory(compiled):
    found = compiled.memory_analysis()
    held = found.argument_size_in_bytes + found.output_size_in_bytes - found.alias_size_in_bytes
    return held + found.temp_size_in_bytes


def test_a_device_needs_no_more_memory_for_more_workers():
    """With 32 examples for each worker, as the launch files choose."""
    needed = []
    for num_workers in (2, 32):
        evaluator, like = linear(num_workers, num_workers, eval_batch_size=32 * num_workers)
        needed.append(memory(evaluator.compile(like).of_workers))
    assert needed[1] < 1.01 * needed[0]


def of_the_paper(name):
    return importlib.import_module(f"experiments.configs.imagenet_resnet50_{name}").get_config()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "devices_per_worker"), [("imagenet", 1), ("crossover", 1), ("hierarchical", 8)])
def test_the_evaluation_of_imagenet_needs_no_more_memory_than_its_step(name, devices_per_worker):
    """Two workers stand for all, with as many examples on each device. Their step has no exchange, so it is smaller."""
    config = imagenet.get_config() if name == "imagenet" else of_the_paper(name)
    config.batch_size = 2 * config.batch_size // config.num_workers
    config.eval_batch_size = 2 * config.eval_batch_size // config.num_workers
    config.num_workers = 2
    config.algorithm = "alone"
    found = preflight.preflight(config, jax.devices()[: 2 * devices_per_worker], exchange_only=False)
    for key in ("temporary_bytes_per_chip", "total_bytes_per_chip"):
        assert 0 < found["evaluation"][key] <= found["step"][key]


@pytest.mark.parametrize("name", ["allreduce", "sgp"])
def test_the_paper_s_other_configs_have_the_shapes_whose_memory_is_compared(name):
    for key in ("num_workers", "batch_size", "micro_batches", "eval_batch_size", "model", "inner"):
        assert of_the_paper(name)[key] == of_the_paper("crossover")[key]
