"""BatchNorm on islands: our ResNets do without the statistics of batches, and other models get a warning."""

import jax
import numpy as np
import pytest
import safetensors.numpy

from crossover_jax import trainer
from crossover_jax.finetuning.tasks.images import pretrained
from crossover_jax.islands.trainer.planning.fitting import fit_to_sites
from crossover_jax.islands.trainer.planning.layout import sketch
from crossover_jax.trainer.settings.checks import as_json, check_settings
from tests.finetuning.images import resnets
from tests.islands.trainer import normalized
from tests.islands.trainer.resolving import resolved, unfitted
from tests.islands.trainer.test_recipe import ISLAND
from tests.islands.trainer.test_site_hours import alone, start  # noqa: F401  # a fixture
from tests.trainer import photos
from tests.trainer.helpers import sigterm_at


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, ("group", "sgd", 0.03)),
        ({"steps": 5}, ("group", "sgd", 0.03)),
        ({"model": "resnet50"}, ("group", "gossip_adamw", 1e-3)),
        ({"schedule.learning_rate": 0.002}, ("group", "gossip_adamw", 0.002)),
        ({"adamw.b1": 0.8}, ("group", "gossip_adamw", 1e-3)),
        ({"optimizer": "adamw"}, ("group", "gossip_adamw", 1e-3)),
        ({"model.options.norm": "batch"}, ("batch", "gossip_adamw", 1e-3)),
        ({"model.options.bn_groups": 2}, (None, "gossip_adamw", 1e-3)),
        ({"model": "mlp"}, (None, "gossip_adamw", 1e-3)),
        ({"num_workers": 1}, (None, "adamw", 1e-3)),
    ],
    ids=str,
)
def test_given_values_win_and_stored_runs_keep_theirs(keys, expected):
    def fitted(stored=None):
        return sketch(fit_to_sites(unfitted(ISLAND, stored, config="images", **keys)), ISLAND)

    config = fitted()
    check_settings(config)
    assert (config.model.options.get("norm"), config.optimizer, config.schedule.learning_rate) == expected
    for stored in map(as_json, (resolved(ISLAND, config="images", **keys), config)):
        assert as_json(fitted(stored)) == stored


def test_a_pretrained_resnet_keeps_its_statistics_through_a_resume_and_an_export(tmp_path, monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    base = resnets.write_one_block(tmp_path / "base")
    config = trainer.load_config(model=base, data=photos.write(tmp_path / "photos", {"cat": 9, "dog": 9}), steps=3)
    options = {"devices": jax.devices()[:1], "patience": 1.0, "wait": 0}
    with pytest.raises(trainer.Preempted):
        alone(config, tmp_path / "a", on_step=sigterm_at(2), **options)
    _, rows = alone(trainer.load_config(tmp_path / "a/config.json"), tmp_path / "a", **options)
    assert trainer.export(tmp_path / "a", tmp_path / "out").loss == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-4)
    before, after = (safetensors.numpy.load_file(folder / "model.safetensors") for folder in (base, tmp_path / "out"))
    assert before.keys() == after.keys()
    for name in before:
        if "running" in name or "convolution" in name:
            assert np.array_equal(before[name], after[name]) == ("running" in name), name
    with pytest.raises(ValueError, match="must be batch or frozen for the weights"):
        pretrained.find(str(tmp_path / "out"), {"norm": "group"})


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 2])
def test_only_sites_whose_statistics_differ_are_warned(offset, start, tmp_path, capsys):
    flags = [f"--task={normalized.__file__}", "--roster=roster", "--config.schedule.learning_rate=0.05", "--pace_ms=50"]
    a = start("a", *flags, "--config.model.options={'rows': 100, 'offset': 0}")
    b = start("b", *flags, f"--config.model.options={{'rows': 300, 'offset': {offset}}}")
    assert [a.wait(300), b.wait(300)] == [0, 0], [a.said(), b.said()]
    trainer.export(tmp_path / "a", tmp_path / "out")
    for said in a.said(), b.said(), capsys.readouterr().out:
        assert ("WARNING" in said) == ("For a new run, use GroupNorm" in said) == bool(offset), said
    for site in a, b:
        assert "400 examples make 125 steps of 32" in site.said()
        assert "loss, before training" in site.said()
