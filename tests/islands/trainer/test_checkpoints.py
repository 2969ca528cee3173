"""When an island saves, and what it restores."""

import functools
import shutil

import jax

from crossover_jax import trainer
from crossover_jax.islands.trainer.resume import restore_island
from crossover_jax.migrations.configs import migrate_whole_config
from crossover_jax.trainer import checkpoints, loop
from crossover_jax.trainer.checkpoints.resume import SAME
from crossover_jax.trainer.checkpoints.timing import SaveTimer
from tests.trainer.checkpoints.test_checkpoints_at_size import LIKE, STATE, save
from tests.trainer.helpers import assert_same_bits
from tests.trainer.run.small import task_with

DESCRIBED = {"given": migrate_whole_config({}, is_island=True), "data": ""}


def test_an_island_restores_onto_shapes_and_sets_nothing_aside_until_it_has_a_state(tmp_path):
    save(tmp_path, (1, 2), record={"config": DESCRIBED, "clock": {}, "best": None})
    shutil.rmtree(tmp_path / "checkpoints/2/state")
    assert_same_bits(restore_island(tmp_path, DESCRIBED, LIKE, SAME).start.state, STATE)
    shutil.rmtree(tmp_path / "checkpoints/1/state")
    assert restore_island(tmp_path, DESCRIBED, LIKE, SAME).damaged == [1] == checkpoints.steps(tmp_path)


def test_an_island_saves_by_time_too(tmp_path, monkeypatch):
    steps = []
    monkeypatch.setattr(loop, "SaveTimer", functools.partial(SaveTimer, now=lambda: 240 * len(steps)))
    config = trainer.load_config(task=task_with(), num_workers=1, batch_size=32, epochs=1, checkpoint={"keep": 9})
    options = {"name": "a", "roster": tmp_path / "roster", "plain_text": True, "devices": jax.devices()[:1]}
    trainer.train_island(config, tmp_path / "a", on_step=steps.append, **options)
    assert checkpoints.steps(tmp_path / "a") == [0, 3, 6, 8]
