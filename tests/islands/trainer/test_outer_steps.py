"""`island --algorithm=diloco`."""

import concurrent.futures
import sys
import time

import jax
import numpy as np
import pytest

from crossover_jax import islands
from crossover_jax.islands import view
from crossover_jax.islands.trainer import export, outer_state, report
from crossover_jax.islands.trainer import train as island
from crossover_jax.islands.trainer.program import check_island_settings
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints import model as stored_model
from crossover_jax.trainer.configs import lm
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from crossover_jax.trainer.settings.request import make_request
from tests.islands.trainer.test_island import rows


@pytest.fixture
def config(tmp_path):
    config = lm.get_config()
    text = tmp_path / "text.txt"
    text.write_bytes(b"the quick brown fox jumps over the lazy dog. " * 4000)
    config.dataset.data_dir = str(text)
    config.dataset.eval_split = "validation[0%:5%]"
    config.model.options.update(num_layers=1, width=16, num_heads=2, mlp_width=16)
    config.num_workers, config.batch_size, config.steps, config.eval_every = 2, 16, 80, 10.0
    config.log_every, config.checkpoint.every = 20, None  # orbax cannot run two saves at once in one process
    return config


def test_an_island_joins_by_one_address_and_both_end_with_one_model(config, tmp_path):
    founders = config.copy_and_resolve_references()
    founders.algorithm, founders.optimizer, founders.checkpoint.every = "diloco", "muon", 40
    founders.diloco.every = 8
    roster, shown = islands.directory(tmp_path / "roster"), []

    def look(step):
        if step.number == 30:
            shown.append(view.as_text(view.overview(view.ask(roster, None))))

    def train(name, own, roster, bind, **options):
        # An island that stalls for a quarter of the run must join again, so the run must be long beside a save.
        settings = island.Settings(roster, name, None, bind, patience=20.0, pace=0.25, wait=240.0)
        return island.train(own, tmp_path / name, settings, devices=jax.devices()[:1], **options)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        first = pool.submit(train, "a", founders, roster, "127.0.0.1:0", on_step=look)
        while not (tmp_path / "roster").exists() or not roster.members():
            assert not concurrent.futures.wait([first], 0.2).done, first.result()
        second = train("b", config, islands.through(roster.members()["a"]), None)  # as behind NAT
    jax.tree.map(np.testing.assert_array_equal, first.result().params, second.params)
    assert "a takes an outer step every" in shown[0]
    for name in "ab":
        last = rows(tmp_path / name)[-1]
        assert last["participation"] > 0.6
        assert last["period"] >= 4
        assert 0.4 < last["goodput"] <= 1
        assert last["refused_changes"] == 0
        assert last["eval/mean/loss"] < 0.5 * np.log(256)
    assert rows(tmp_path / "a")[-1]["sent_bytes/exchange"] > 0
    assert sum(rows(tmp_path / name)[-1]["actual_share"] for name in "ab") == pytest.approx(1.0, abs=0.01)
    assert "the model holds" in shown[0]
    record = checkpoints.read_metadata(tmp_path / "a", checkpoints.steps(tmp_path / "a")[-1])
    shapes = {name: leaf["array"] for name, leaf in record["leaves"].items()}
    for name in (name for name in shapes if name.startswith("params/")):
        assert (
            shapes[name.replace("params", "slow", 1)] == shapes[name.replace("params", "momentum", 1)] == shapes[name]
        )
    restored = stored_model.restore(tmp_path / "a", "last", stored_like=outer_state.stored_like)
    jax.tree.map(np.testing.assert_array_equal, restored.state.params, second.params)
    report.main([str(tmp_path / "a"), str(tmp_path / "b"), "--out", str(tmp_path / "page.html")])
    assert "diloco" in (tmp_path / "page.html").read_text()
    export.export(tmp_path / "a", tmp_path / "model")


@pytest.mark.slow
def test_after_all_were_killed_the_same_commands_resume_from_the_newest_checkpoint(config, tmp_path):
    def start(group, name):
        words = ["-m", "crossover_jax", "island", f"--name={name}", f"--workdir={tmp_path / name}", "--plain-text"]
        words += [f"--roster={tmp_path / 'roster'}", f"--step_log={tmp_path / name}.steps", "--pace_ms=100"]
        words += ["--config=lm", "--algorithm=diloco", f"--config.dataset.data_dir={config.dataset.data_dir}"]
        words += ["--config.model.options={'num_layers': 1, 'width': 16, 'num_heads': 2, 'mlp_width': 16}"]
        keys = {"num_workers": 2, "batch_size": 16, "steps": 300, "checkpoint.every": 25, "eval_every": 100}
        words += [f"--config.{key}={value}" for key, value in keys.items()]
        return group.start([sys.executable, *words], env=job.environment(1))

    with ProcessGroup() as group:
        processes = [start(group, name) for name in "ab"]
        while not all(max(checkpoints.steps(tmp_path / name), default=0) >= 100 for name in "ab"):
            assert all(process.poll() is None for process in processes)
            time.sleep(0.2)
        group.kill()
    saved = {x: checkpoints.read_metadata(tmp_path / x, checkpoints.steps(tmp_path / x)[-1])["examples"] for x in "ab"}
    before = {name: np.loadtxt(tmp_path / f"{name}.steps") for name in "ab"}
    with ProcessGroup() as group:
        for name in "ab":
            start(group, name)
        assert group.wait(grace=0, timeout=600)
    assert group.first_failures == {}
    for name in "ab":  # each keeps its own checkpoint, unless that is stale beside the other's
        _, clock, _, _, loss = np.loadtxt(tmp_path / f"{name}.steps")[len(before[name]) :].T
        assert clock[0] > saved[name]
        assert loss[:40].max() < before[name][20:40, 4].mean()  # no part of the model has gone back to its beginning
    assert checkpoints.read_metadata(tmp_path / "a", checkpoints.steps(tmp_path / "a")[-1])["outer_state"]["tick"] > 250
    assert rows(tmp_path / "a")[-1]["eval/mean/loss"] == rows(tmp_path / "b")[-1]["eval/mean/loss"]


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("stream", False, "`config.diloco.stream` must be True for islands"),
        ("isotropic", True, "`config.diloco.isotropic` must be False for islands"),
        ("delay", 0, "In `config.diloco`, `delay` must be from 1 to 19"),
    ],
)
def test_what_only_a_mesh_can_do_is_refused(config, key, value, message):
    config.algorithm = "diloco"
    config.diloco[key] = value
    with pytest.raises(ValueError, match=message):
        check_island_settings(make_request(config))
