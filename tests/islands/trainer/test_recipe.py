"""Islands fit shapes to their own data, and agree on the length. The oracle is the rule in the docs."""

import jax
import pytest

from crossover_jax import trainer, whole
from crossover_jax.islands.simulated import Network
from crossover_jax.islands.trainer import joining
from crossover_jax.islands.trainer.planning import fitting, layout
from crossover_jax.islands.trainer.program import make_island_program
from crossover_jax.islands.trainer.terms import connection_terms
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.request import merge_layers
from crossover_jax.trainer.settings.stored import StoredSettings
from experiments.islands import virtual_sites
from tests.finetuning.planning.test_fitting import with_documents  # noqa: F401  # a fixture
from tests.islands.trainer.resolving import resolved, settle, unfitted
from tests.trainer.helpers import sigterm_at
from tests.trainer.planning.test_fitting import ONE_DEVICE
from tests.trainer.slopes import make_slope_task

ISLAND = ONE_DEVICE


def program(count, stored=None, **keys):
    config = trainer.load_config(task=make_slope_task(count, 1), **keys)
    config, task, _ = settle(config, ISLAND, jax.devices()[:1], StoredSettings(stored or {}))
    return make_island_program(config, task=task)


def alone(folder, *, on_step=None, local_batch_size=None, allow=(), **keys):
    config = trainer.load_config(task=make_slope_task(40, 1), num_workers=1, eval_every=100, **keys)
    options = {"name": "a", "roster": folder / "roster", "plain_text": True, "patience": 1.0, "on_step": on_step}
    options |= {"local_batch_size": local_batch_size, "resume": trainer.Resume(allow=allow)}
    return trainer.train_island(config, folder / "a", devices=jax.devices()[:1], **options)[1]


@pytest.mark.parametrize(
    ("counts", "batch_sizes", "expected"),
    [
        ((20, 30), [8, 8], "epochs=20.5, schedule.warmup=0.1: 50 examples make 64 steps of 16"),
        ((20, 310), [8, 16], "epochs=10.1, schedule.warmup=0.1: 330 examples make 104 steps of 32"),
    ],
    ids=["small", "unequal"],
)
def test_a_founder_and_a_late_site_agree(counts, batch_sizes, expected):
    a, b = map(program, counts)
    assert [a.examples, b.examples] == batch_sizes
    assert connection_terms(a.config, a.program.task) == connection_terms(b.config, b.program.task)
    sites = {"a": virtual_sites.Site(a, 0.1), "b": virtual_sites.Site(b, 0.1, starts_at=3.0)}
    results = virtual_sites.train(sites, Network(latency=0.005), wait=1.0, cut=whole())
    for result in results.values():
        assert result.lines[-1] == f"recipe of all sites: {expected}"
    assert "20 examples make 64 steps" in "".join(results["a"].lines)


def test_a_stored_run_that_fitted_nothing_keeps_the_preset():
    made = program(40, as_json(resolved(ISLAND, task=make_slope_task(40, 1))))
    assert (made.examples, made.total_for(40, made.batch_size_for([64, 8]))) == (64, 3 * 128)
    assert connection_terms(made.config, made.program.task)["--config.fitted"] == "none"


@pytest.mark.parametrize(
    ("keys", "steps"), [({"epochs": 1, "local_batch_size": 16}, 3), ({"batch_size": 200}, 64), ({"fitted": "none"}, 3)]
)
def test_given_values_win(keys, steps, tmp_path):
    assert alone(tmp_path, **keys)[-1]["step"] == steps


def test_a_run_resumes_with_its_recipe_and_can_be_extended(tmp_path):
    with pytest.raises(trainer.Preempted):
        alone(tmp_path, on_step=sigterm_at(2))
    assert alone(tmp_path)[-1]["clock"] == 64 * 8
    assert alone(tmp_path, epochs=14, allow=["epochs"])[-1]["clock"] == 14 * 40


@pytest.mark.parametrize(("founder", "expected"), [("new", (2048, 2)), ("given", (2048, 8))])
def test_long_chats_of_a_site_that_joins_are_not_cut_to_the_founders(founder, expected, with_documents, monkeypatch):
    def fitted(config):
        return layout.sketch(fitting.fit_to_text(fitting.fit_to_sites(config), ISLAND), ISLAND)

    config = unfitted(ISLAND, **with_documents([50] * 50), **({"batch_size": 8} if founder == "given" else {}))
    told = as_json(fitted(config))
    assert told["dataset.sequence"] == 64
    monkeypatch.setattr(joining, "_fetch_peer_settings", lambda *_: told)
    config = joining.config_of_run(freeze(trainer.load_config(**with_documents([1500] * 300))), {}, None, "b", None, 0)
    config = fitted(layout.choose_islands(merge_layers(config), ISLAND))
    assert (config.dataset.sequence, config.batch_size) == expected
    assert config["fitted"] == told["fitted"]
