import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer.core.metric_sums import reduce_sums, sum_metrics
from crossover_jax.trainer.core.worker_sample import SAMPLE_SIZE, extrapolate_sums, sample_for_workers


@pytest.mark.parametrize(
    ("num_workers", "terms", "size"), [(1, 1, 0), (2, 1, 0), (8, 1, 1250), (64, 1, 256), (64, 512, 157), (999, 512, 16)]
)
def test_a_sample_shrinks_with_the_workers_and_spreads_over_the_examples(num_workers, terms, size):
    sample = sample_for_workers(range(10_000), num_workers, terms)
    assert len(sample or ()) == size
    assert sample is None or len(np.unique(sample.places // 2500)) == 4


def test_a_sample_for_a_loss_that_couples_examples_consists_of_its_batches():
    batches = sample_for_workers(range(10_000), 8, 1, batch_size=128).places.reshape(-1, 128)
    np.testing.assert_array_equal(batches - batches[:, :1], np.tile(np.arange(128), (10, 1)))
    assert not (batches[:, 0] % 128).any()


@pytest.mark.parametrize(("dtype", "top"), [(bool, 1), (np.float32, 1), (np.float32, 100)])
def test_an_estimate_is_a_value_that_its_metric_can_have(dtype, top):
    def loss(variables, is_correct, **_):
        return trainer.Loss(1.0 - is_correct, metrics={"accuracy": (top * is_correct).astype(dtype)})

    def of_models(num_correct, size):
        batches = np.arange(size)[None] < np.array(num_correct)[:, None]
        each = jax.vmap(lambda batch: sum_metrics(loss, trainer.Variables(None), batch, np.ones(size, bool)))(batches)
        return jax.device_get(each)

    estimate = extrapolate_sums(
        of_models([8, 9, 10], 10), reduce_sums(of_models([9], 10)), reduce_sums(of_models([95], 100))
    )
    assert estimate.sums["accuracy"].tolist() == [85 * top, 95 * top, 100 * top]
    assert estimate.sums["loss"].tolist() == [15, 5, 0]


@pytest.mark.parametrize("has_weight", [True, False])
def test_a_run_marks_its_estimates_and_ends_on_all_examples(has_weight, tmp_path):
    targets = np.random.default_rng(0).normal(size=1200).astype(np.float32)
    weights = np.ones_like(targets)
    weights[sample_for_workers(targets, 4, 1).places] = has_weight

    def loss(variables, batch, *, key, train):
        return trainer.Loss((variables.params["x"] - batch["target"]) ** 2, batch["weight"])

    examples = [{"target": target, "weight": weight} for target, weight in zip(targets, weights, strict=True)]
    task = trainer.Task(
        init=lambda key: {"x": np.zeros(())}, loss=loss, train_data=examples[:16], eval_data=examples, mean_weight=1
    )
    keys = {"num_workers": 4, "simulate": "yes", "batch_size": 8, "steps": 4, "checkpoint.every": None}
    config = trainer.load_config(algorithm="alone", **keys)
    state, rows = trainer.train(config, tmp_path, task=task)
    assert [row.get(SAMPLE_SIZE) for row in rows] == [300 if has_weight else None, None]
    assert rows[0].keys() >= rows[1].keys()
    losses = [np.average((x - targets) ** 2, weights=weights) for x in np.asarray(state.params["x"])]
    assert rows[1]["eval/workers/loss_max"] == pytest.approx(max(losses), rel=1e-5)
