"""Non-IID workers: the shares, the batches that are read from them, and runs."""

import contextlib
import json

import grain
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import data
from crossover_jax.trainer.data.examples import as_split
from crossover_jax.trainer.data.grain_pipelines import Epochs
from crossover_jax.trainer.data.partition import Partition
from crossover_jax.trainer.tasks.partitioning import make_partition
from tests.trainer.helpers import assert_same_bits, override_config, small_config

LABELS = np.random.default_rng(0).choice([2, 5, 6, 9], 203, p=[0.5, 0.3, 0.15, 0.05])


@pytest.mark.parametrize("alpha", [None, 1e-9, 0.1, 1e9])
def test_every_example_has_one_worker_and_the_seed_decides_which(alpha):
    first, again, other = (Partition(LABELS, num_workers=8, alpha=alpha, seed=seed) for seed in (0, 0, 1))
    assert sorted(np.concatenate(first.shares)) == list(range(203))
    assert {len(share) for share in first.shares} == {25, 26}
    assert first.counts.tolist() == [[(LABELS[share] == c).sum() for c in (2, 5, 6, 9)] for share in first.shares]
    assert first.digest == again.digest != other.digest
    if alpha is None:
        assert LABELS[np.concatenate(first.shares)].tolist() == sorted(LABELS)


@pytest.mark.parametrize("alpha", [0.1, 1.0, 100.0])
def test_proportions_have_the_second_moment_of_the_dirichlet_distribution(alpha):
    counts = Partition(np.arange(400_000) % 10, num_workers=400, alpha=alpha, seed=0).counts
    squares = ((counts / 1000) ** 2).sum(1).mean()
    assert squares == pytest.approx((alpha + 1) / (10 * alpha + 1), rel=0.1)


def batches(split, partition, count, **how):
    how = {"batch_size": 12, "num_workers": 4, "seed": 3, "augment": False} | how
    with contextlib.closing(data.train_batches(split, partition=partition, **how)) as stream:
        return np.concatenate([next(stream) for _ in range(count)], axis=1)


def test_a_worker_reads_its_share_once_per_epoch_on_any_process_and_from_any_step():
    split, partition = as_split(np.arange(203), "train_data"), Partition(LABELS, num_workers=4, alpha=0.5, seed=0)
    read = batches(split, partition, 34)
    for examples, share in zip(read, partition.shares, strict=True):
        first, second = examples[: 2 * len(share)].reshape(2, -1).tolist()
        assert sorted(first) == sorted(second) == sorted(share)
        assert first != second
    part = batches(split, partition, 20, start_step=14, part=(slice(2, 4), slice(1, 2)))
    np.testing.assert_array_equal(part, read[2:, 3 * 14 + 1 :: 3])


def test_a_pipeline_of_grain_draws_anew_in_each_epoch():
    pipeline = grain.MapDataset.range(12).seed(0).random_map(lambda i, rng: i + rng.random() / 2)
    partition = Partition(np.arange(12) % 4, num_workers=4, alpha=None, seed=0)
    read = batches(Epochs(pipeline, "train_data", None), partition, 2)
    assert (read.astype(int) % 4 == np.arange(4)[:, None]).all()
    assert len(np.unique(read)) == 24


def counting_task(train_data=None, **fields):
    """By SGD at a constant rate, each worker's parameters count the examples that it has seen of each class."""
    examples = {"y": np.arange(64) % 4, "x": np.linspace(0, 1, 64)}
    return trainer.Task(
        init=lambda key: jnp.zeros(4),
        loss=lambda variables, batch, **_: -variables.params[batch["y"]],
        train_data=examples if train_data is None else train_data,
        eval_data=examples,
        **fields,
    )


KEYS = {"dataset.partition": "dirichlet", "dataset.alpha": 0.3, "num_workers": 4, "batch_size": 16, "steps": 8}
KEYS |= {"algorithm": "alone", "optimizer": "sgd", "sgd.momentum": 0.0, "clip_norm": None, "checkpoint.every": 3}
KEYS |= {"schedule.decay": "constant", "schedule.warmup": 0.0, "schedule.learning_rate": 1.0}


def train(workdir, num_devices, **hooks):
    task = counting_task(label="y", classes=list("abcd"))
    return trainer.train(trainer.load_config(**KEYS), workdir, task=task, devices=jax.devices()[:num_devices], **hooks)


def test_a_run_trains_the_recorded_shares_on_any_layout_and_resumes_exactly(tmp_path, capsys):
    state, _ = train(tmp_path / "whole", 1)
    recorded = json.loads((tmp_path / "whole/partition.json").read_text())
    assert recorded["classes"] == list("abcd")
    assert np.ptp(recorded["counts"]) > 8
    np.testing.assert_array_equal(state.params, np.array(recorded["counts"]) * 2 / 4)  # two epochs, batches of four
    steps = []
    with pytest.raises(trainer.Preempted):
        train(tmp_path / "stopped", 8, on_step=steps.append, should_stop=lambda: len(steps) == 3)
    assert_same_bits(train(tmp_path / "stopped", 8)[0].params, state.params)
    assert "no effect" not in "".join(capsys.readouterr())


def test_a_named_data_set_is_split_by_its_labels(data_dir):
    config = override_config(small_config(data_dir), dataset__partition="by_label")
    task = trainer.tasks.make_task(config)
    shares = make_partition(config, task).shares
    assert task.train_data.read(np.concatenate(shares), None)["label"].tolist() == sorted(task.train_data.source.label)


@pytest.mark.parametrize(
    ("task", "cause"),
    [
        (counting_task(), r"as 'label', but they hold 'x' \[\], 'y' \[\]: name it, as in `Task\(label='y'\)`"),
        (counting_task(label="x"), "needs classes, but 'x' holds 0.015"),
        (counting_task({"y": np.zeros(64, int), "x": np.zeros(64)}, label="y"), "but 'y' has 1"),
        (counting_task(lambda: ({"y": i % 4, "x": 0.0} for i in range(64)), label="y"), "read in its own order"),
    ],
)
def test_data_that_cannot_be_split_are_refused(task, cause, tmp_path):
    with pytest.raises(ValueError, match=cause):
        trainer.train(trainer.load_config(**KEYS), tmp_path, task=task, devices=jax.devices()[:1])
