"""How an island ends or stops."""

import pytest

from crossover_jax import islands, trainer
from crossover_jax.islands.trainer.ended import mark_ended
from tests.trainer.run.small import warnings_in
from tests.trainer.run.test_hooks import config_of, in_thread


def test_an_end_that_cannot_be_marked_is_named(tmp_path, capsys):
    (tmp_path / "ended").mkdir()
    mark_ended(islands.directory(tmp_path), 100)
    (warning,) = warnings_in(capsys)
    assert f"could not be marked in {tmp_path}" in warning


@pytest.mark.slow
@pytest.mark.parametrize(("wait", "num_records", "end"), [(0.1, 1, "at step 3"), (600, 0, "before its first step")])
def test_an_island_stops_also_while_it_waits_for_others(wait, num_records, end, tmp_path):
    records = []
    site = {
        "name": "a",
        "roster": tmp_path / "roster",
        "found": True,
        "plain_text": True,
        "patience": 1.0,
        "wait": wait,
    }
    hooks = {"on_metrics": records.append, "should_stop": lambda: len(records) == num_records}
    with pytest.raises(trainer.Preempted, match=end):
        in_thread(trainer.train_island, config_of(num_workers=2), tmp_path / "a", **site, **hooks)
