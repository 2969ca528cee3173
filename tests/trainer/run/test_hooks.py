"""A caller hears of what a run's folder gets, and can stop it. The oracles are that folder and an undisturbed run."""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import portpicker
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints
from tests.trainer import line


def config_of(**keys):
    keys = {"num_workers": 1, "steps": 8, "log_every": 2, "checkpoint": {"every": 3, "keep": 1}} | keys
    return trainer.load_config(task=line.make_task, batch_size=32, eval_every=1e6, **keys)


def in_thread(function, *args, **kwargs):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args, devices=jax.devices()[:1], **kwargs).result()


def test_a_run_in_a_thread_reports_stops_and_resumes(tmp_path, capsys):
    expected, _ = in_thread(trainer.train, config_of(), tmp_path / "undisturbed")
    assert "WARNING: outside the main thread" in capsys.readouterr().out
    workdir = tmp_path / "run"
    records, saved, stop = [], [], threading.Event()

    def on_checkpoint(step, folder):
        saved.append(step)
        assert json.loads((folder / "record/metadata").read_text())["step"] == step

    hooks = {"on_metrics": records.append, "on_checkpoint": on_checkpoint, "should_stop": stop.is_set}
    with pytest.raises(trainer.Preempted, match="ended at step 5 by `should_stop`"):
        in_thread(trainer.train, config_of(), workdir, on_step=lambda step: step.number == 5 and stop.set(), **hooks)
    assert saved == [0, 3, 5]
    stop.clear()
    state, _ = in_thread(trainer.train, config_of(), workdir, **hooks)
    assert saved == [0, 3, 5, 6, 8]
    assert records == [json.loads(text) for text in (workdir / "metrics.jsonl").read_text().splitlines()]
    jax.tree.map(np.testing.assert_array_equal, state, expected)
    assert "main thread" not in capsys.readouterr().out


def test_a_checkpoint_is_reported_without_waiting_for_the_next_one(tmp_path, monkeypatch):
    save = checkpoints.Checkpoints.save

    def save_at_once(self, *args, **kwargs):
        save(self, *args, **kwargs)
        self._saving.done.result()

    monkeypatch.setattr(checkpoints.Checkpoints, "save", save_at_once)
    steps, heard_after = [], {}
    on_checkpoint = lambda step, folder: heard_after.update({step: len(steps)})
    _, rows = in_thread(
        trainer.train, config_of(), tmp_path, on_step=steps.append, on_checkpoint=on_checkpoint, on_metrics=dict.clear
    )
    assert heard_after == {0: 0, 3: 4, 6: 7, 8: 8}
    assert [row["step"] for row in rows] == [2, 4, 6, 8]


def be_process(port, index, workdir):
    jax.distributed.initialize(f"127.0.0.1:{port}", 2, index, cluster_detection_method="deactivate")
    for last in (2, 5):
        steps, saved = [], []
        hooks = [
            {"on_checkpoint": lambda step, _: saved.append(step)},
            {"should_stop": lambda: steps[-1].number == last},
        ]
        with pytest.raises(trainer.Preempted, match=f"ended at step {last} by `should_stop`"):
            trainer.train(config_of(num_workers=2), workdir, on_step=steps.append, **hooks[index])
        assert saved == ([] if index else [last - 2, last])


@pytest.mark.slow
def test_one_process_stops_all_at_the_same_step_and_can_do_so_again(tmp_path):
    port = portpicker.pick_unused_port()
    code = "from tests.trainer.run.test_hooks import be_process; be_process({}, {}, {!r})"
    children = [subprocess.Popen([sys.executable, "-c", code.format(port, i, str(tmp_path))]) for i in range(2)]
    try:
        assert [child.wait(300) for child in children] == [0, 0]
    finally:
        for child in children:
            child.kill()
