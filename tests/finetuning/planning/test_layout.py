"""The layouts that language models get."""

import pytest

from benchmarks.which_gpu import Case, config_of
from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.keys import REMAT
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.models.target import Target, planning
from crossover_jax.trainer.planning.advice import alternatives
from crossover_jax.trainer.planning.footprint import Footprint
from crossover_jax.trainer.reporting.utilization import model_flops
from crossover_jax.trainer.settings.layout import choose_remat, planned_language_task
from crossover_jax.trainer.settings.loading import load_config
from crossover_jax.trainer.settings.stored import StoredSettings
from tests.trainer.planning.test_layout import (
    WEIGHTS_8B,
    cluster_for,
    layout,
)
from tests.trainer.settings.resolving import resolve_without_task


def resolved(case, folder, given=(), recorded=None, cluster=None):
    cluster = cluster or cluster_for(case)
    config = config_of(case, folder)
    config.update_from_flattened_dict(dict(given))
    return resolve_without_task(config, cluster, StoredSettings(recorded or {}))


def planned(case, folder, given=()):
    config, cluster = resolved(case, folder, given), cluster_for(case)
    return config, planned_language_task(config, cluster), cluster


def test_8b_in_full_is_sharded_over_a_host_and_holds_twelve_bytes_per_weight(tmp_path):
    config, task, cluster = planned(Case("8B", "full", "h100:4x8"), tmp_path, {"optimizer": "adamw"})
    assert layout(config) == (4, 8, 1)
    footprint = Footprint(config, task, cluster)
    assert footprint.held(1).parameters == 4 * WEIGHTS_8B
    assert footprint.held(8).total == pytest.approx(12 * WEIGHTS_8B / 8, rel=1e-3)


@pytest.mark.parametrize(
    ("case", "given", "expected"),
    [
        (Case("8B", "LoRA", "h100:1x2"), {}, (1, 1, 1)),  # 15 GiB fit each card
        (Case("8B", "LoRA", "t4:1x6"), {"micro_batches": 2}, (1, 2, 2)),  # 3 does not divide a width of 4096
        (Case("70B", "full", "h100:4x8"), {}, (1, 32, 1)),  # with gradients 1,051 GiB; two hosts have 1,025
        (Case("70B", "full", "h100:4x8"), {"link": "1gbit"}, (4, 8, 1)),
        (Case("8B", "full", "h100:4x8"), {"inner.fsdp": 16}, (2, 16, 1)),
        (Case("8B", "full", "h100:4x8"), {"inner.fsdp": 1}, (4, 1, 1)),
        (Case("8B", "full", "h100:1x8"), {"inner.tensor": 2}, (1, 4, 1)),
    ],
    ids=str,
)
def test_open_keys_follow_the_memory_and_given_ones_stay(case, given, expected, tmp_path):
    assert layout(resolved(case, tmp_path, given)) == expected


def test_a_smaller_card_takes_the_same_batch_in_more_parts(tmp_path):
    small, large = (resolved(Case("8B", "LoRA", card), tmp_path) for card in ("rtx4090", "h100"))
    assert small.batch_size == large.batch_size == 8
    assert small.micro_batches > large.micro_batches == 1


@pytest.mark.parametrize(
    ("pool_gib", "given", "recorded", "expected"),
    [  # Compiled for 8,192 tokens at a time, AllReduce needs 21 GiB with `remat`, and 40 without.
        (72, {"algorithm": "allreduce"}, {}, (False, 1)),
        (72, {"algorithm": "crossover_overlap"}, {}, (False, 1)),
        (58, {}, {}, (False, 2)),
        (58, {"micro_batches": 1}, {}, (True, 1)),
        (45, {}, {}, (True, 1)),
        (72, {REMAT: True}, {}, (True, 1)),
        (72, {}, {"micro_batches": 1}, (None, 1)),
        (72, {}, {"micro_batches": 1, REMAT: True}, (True, 1)),
        (58, {}, {"micro_batches": 1, REMAT: False}, (False, 1)),
        (36, {}, {"micro_batches": 1, REMAT: False}, (True, 1)),
    ],
    ids=str,
)
def test_activations_are_recomputed_only_if_memory_is_short(pool_gib, given, recorded, expected, tmp_path):
    case = Case("8B", "full", "h100:8x8", sequence=4096)
    cluster = cluster_for(case)._replace(pool_bytes=pool_gib * GIB)
    sizes = {"inner.fsdp": 8, "batch_size": 128, "optimizer": "adamw"}
    config = choose_remat(resolved(case, tmp_path, sizes | given, recorded, cluster), cluster)
    assert (config.get(REMAT), config.micro_batches) == expected


def test_a_stored_run_keeps_its_layout(tmp_path):
    recorded = {"inner.fsdp": 2, "micro_batches": 4}
    assert layout(resolved(Case("8B", "LoRA", "h100:2"), tmp_path, recorded=recorded)) == (1, 2, 4)


@pytest.mark.parametrize(
    ("num_slices", "given", "recorded", "num_workers"),
    [(1, {}, {}, 1), (2, {"link": "1gbit"}, {}, 2), (1, {"num_workers": 2}, {}, 2), (1, {}, {"num_workers": 4}, 4)],
)
def test_a_new_run_has_one_worker_for_each_slice(num_slices, given, recorded, num_workers, tmp_path):
    pod = Cluster(Target("tpu"), "TPU v5 lite", 4 * num_slices, 4, int(15.75 * GIB), num_slices=num_slices)
    assert resolved(Case("1B", "LoRA", ""), tmp_path, given, recorded, pod).num_workers == num_workers
    assert resolve_without_task(load_config(task=lambda: None), pod).num_workers == num_slices


def test_a_worker_of_tpus_grows_within_its_slice(tmp_path):
    pod = Cluster(Target("tpu"), "TPU v5 lite", 8, 4, int(15.75 * GIB), num_slices=2)
    config = resolved(Case("70B", "full", ""), tmp_path, cluster=pod)
    assert layout(config) == (2, 16, 1)


@pytest.mark.parametrize(
    ("case", "given", "expected"),
    [
        (Case("8B", "full", "h100"), {}, ["--lora=16", "more GPUs, h100:1x4"]),
        (Case("8B", "full", "h100:8"), {"inner.fsdp": 1}, ["--config.inner.fsdp=8"]),
        (
            Case("70B", "LoRA", "h100"),
            {},
            ["--config.model.options.quantize=nf4", "more GPUs, h100:1x4"],
        ),
    ],
    ids=str,
)
def test_advice_names_the_smallest_change_of_each_kind(case, given, expected, tmp_path):
    assert [line.partition(" (")[0] for line in alternatives(*planned(case, tmp_path, given))] == expected


@pytest.mark.parametrize(("method", "per_weight"), [("full", 6), ("LoRA", 4)])
def test_a_tokens_operations_are_those_of_the_usual_formula(method, per_weight, tmp_path):
    case = Case("8B", method, "h100:8")
    config = resolved(case, tmp_path)
    with planning(cluster_for(case).target):
        task = tasks.make_task(config)
    multiplied_weights = WEIGHTS_8B - 128_256 * 4096  # the embedding is looked up
    causal_attention = 12 * 32 * 4096 * 1024 / 2
    expected = per_weight * multiplied_weights + causal_attention
    assert model_flops(task, examples=2) / 2048 == pytest.approx(expected, rel=1e-3)
