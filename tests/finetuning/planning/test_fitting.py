"""The recipe for a user's text."""

import json

import pytest

from crossover_jax import trainer
from crossover_jax.trainer.settings import fitting, search
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.layout import best_layout, planned_language_task
from tests.finetuning.language import tiny
from tests.trainer.planning.test_fitting import (
    resolved,
    unfitted,
)
from tests.trainer.settings.resolving import ONE_DEVICE


@pytest.fixture
def with_documents(tmp_path, monkeypatch):
    """The keys for a model that reads bytes, and documents of these lengths."""
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    fields = json.loads((tiny.write("llama", tmp_path / "base") / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(fields | {"max_position_embeddings": 4096}))

    def keys(lengths):
        rows = [{"prompt": f"{number:05}", "completion": "x" * (length - 6)} for number, length in enumerate(lengths)]
        (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
        return {"model": tmp_path / "config.json", "data": tmp_path / "rows.jsonl", "simulate": "yes"}

    return keys


@pytest.mark.parametrize(
    ("lengths", "expected"),
    [
        ([50] * 400, (128, 1, 1, 0.053)),
        ([50] * 50, (64, 1, 2, 0.1)),
        ([1000] * 300, (1024, 2, 1, 0.07)),
        ([1500] * 20, (2048, 1, 4, 0.1)),
        ([1000] * 40 + [5000], (4096, 1, 7, 0.1)),
    ],
    ids=range(5),
)
def test_text_gets_enough_steps_and_room_for_its_longest_document(lengths, expected, with_documents, monkeypatch):
    keys = with_documents(lengths) | {"dataset.accept": "skipped" if max(lengths) > expected[0] else None}
    config = search.sketch(fitting.fit_to_text(unfitted(ONE_DEVICE, **keys), ONE_DEVICE), ONE_DEVICE)
    assert (config.dataset.sequence, config.batch_size, config.epochs, config.schedule.warmup) == expected
    assert trainer.inspect_data(trainer.load_config(**keys)).batch_size == config.batch_size
    task = planned_language_task(config, ONE_DEVICE)  # each fit would trace the same model again
    monkeypatch.setattr(fitting, "planned_language_task", lambda *_: task)
    for key in (*fitting.FITTED, "micro_batches"):
        given = {key: config[key], "eval_every": config.eval_every}
        again = fitting.fit_to_text(unfitted(ONE_DEVICE, **keys, **given), ONE_DEVICE)
        assert as_json(search.sketch(again, ONE_DEVICE)) == as_json(config), key


@pytest.mark.parametrize("num_devices", [8, 64])
def test_a_few_chats_get_their_steps_on_many_devices(num_devices, with_documents):
    cluster = ONE_DEVICE._replace(num_hosts=2, devices_per_host=num_devices // 2)
    config = fitting.fit_to_text(unfitted(cluster, **with_documents([50] * 50) | {"simulate": "no"}), cluster)
    assert (config.batch_size, config.eval_every) == (num_devices, config.epochs / 4)
    assert 64 <= config.epochs * 48 / config.batch_size < 64 + 48 / config.batch_size


def test_rows_grow_only_as_far_as_memory_allows(with_documents):
    keys = with_documents([1000] * 40 + [4000])
    full = ONE_DEVICE._replace(pool_bytes=1)
    config = resolved(full, **keys, dataset={"sequence": 2048})
    needed = best_layout(config, planned_language_task(config, full), full).estimated_bytes
    cluster = full._replace(pool_bytes=int(1.01 * needed / full.usable_bytes))
    assert fitting.fit_to_text(unfitted(cluster, **keys), cluster).dataset.sequence == 2048
