"""Starting and stopping as users do it: Ctrl-C, a site that never comes, bad keys, and data of another meaning."""

import contextlib
import dataclasses
import datetime
import json
import pathlib
import shutil
import signal
import subprocess
import sys
import time

import jax
import numpy as np
import pytest
from PIL import Image

from crossover_jax import islands, trainer, whole
from crossover_jax.finetuning.tasks import language
from crossover_jax.islands import view
from crossover_jax.islands.network import keys
from crossover_jax.islands.network.validity import check_keys
from crossover_jax.islands.trainer import train as island
from crossover_jax.islands.trainer.ended import Unfinished
from crossover_jax.islands.trainer.terms import connection_terms
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.model import read_model
from crossover_jax.trainer.files.workdir import read_rows
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.processes import Preemption
from tests.finetuning.language import tiny
from tests.trainer import slopes


@pytest.fixture(autouse=True)
def as_in_a_terminal():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
    yield
    signal.signal(signal.SIGINT, before)


def alone(config, workdir, **options):
    options = {"name": "a", "roster": workdir.parent / "roster", "plain_text": True, "wait": 0.2} | options
    return island.train_island(config, workdir, **options)


@pytest.mark.parametrize("train", [trainer.train, alone], ids=["train", "island"])
def test_ctrl_c_saves_the_step_that_it_interrupts(train, tmp_path):
    def press(step):
        if step.number == 3:
            signal.raise_signal(signal.SIGINT)

    config = trainer.load_config(task=slopes.large)
    with pytest.raises(KeyboardInterrupt, match=r"ended at step 3 by Ctrl-C, .* the same command goes on from there"):
        train(config, tmp_path / "a", devices=jax.devices()[:1], on_step=press)
    assert checkpoints.steps(tmp_path / "a")[-1] == 3


def test_a_second_ctrl_c_ends_at_once():
    with Preemption() as preemption:
        signal.raise_signal(signal.SIGINT)
        assert preemption.is_stop_agreed()
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_a_founder_that_stays_alone_reads_all_of_its_data_and_fails_at_each_start(tmp_path, monkeypatch, capsys):
    seen, step = [], island.IslandJob.step

    def watched(self, state, batch, steps_before):
        seen.append(batch["x"][0])
        return step(self, state, batch, steps_before)

    monkeypatch.setattr(island.IslandJob, "step", watched)
    task = slopes.make_slope_task(384, 1)
    config = trainer.load_config(task=task, epochs=1.0)
    for _ in range(2):
        with pytest.raises(Unfinished, match="only 1 of the 2 islands have joined"):
            alone(config, tmp_path / "a", devices=jax.devices()[:1], local_batch_size=48)
    rows = read_rows(tmp_path / "a", 8)
    np.testing.assert_array_equal(np.sort(seen, None), np.sort(task.train_data["x"]))
    assert (rows[-1]["step"], rows[-1]["own_epochs"], rows[-1]["share"]) == (8, 1, 1)
    assert "WARNING: going on without 1 of the 2 islands" in capsys.readouterr().out


def keys_made(folder, monkeypatch, days_ago):
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days_ago)
    monkeypatch.setattr(keys, "_now", lambda: then)
    return keys.make_keys(str(folder), "ab")["a"]


@pytest.mark.parametrize(("days_ago", "said"), [(91, "has expired on {:%Y-%m-%d %H:%M}"), (-2, "is so only from")])
def test_a_key_that_is_not_valid_now_is_refused_at_the_start(days_ago, said, tmp_path, monkeypatch):
    ends = keys_made(tmp_path / "keys", monkeypatch, days_ago)
    with pytest.raises(ValueError, match=said.format(ends)):
        alone(trainer.load_config(task=slopes.small), tmp_path / "a", keys=tmp_path / "keys", plain_text=False)


def test_keys_that_expire_soon_warn_and_mixed_up_ones_are_refused(tmp_path, monkeypatch):
    ends = keys_made(tmp_path / "old", monkeypatch, 85)
    keys_made(tmp_path / "new", monkeypatch, 0)
    old, new, other = (
        islands.Tls.of(str(tmp_path / run), name) for run, name in (("old", "a"), ("new", "a"), ("new", "b"))
    )
    assert f"expires on {ends:%Y-%m-%d}" in check_keys(old, "a")
    assert check_keys(new, "a") == ""
    for wrong in other, new._replace(ca=old.ca), new._replace(key=old.key), new._replace(certificate=new.key):
        with pytest.raises(ValueError, match="make a new one"):
            check_keys(wrong, "a")


@pytest.mark.parametrize("part", ["vocabulary", "chat template"])
def test_a_site_whose_tokens_mean_something_else_is_refused_by_name(part, tmp_path):
    def site(name, roster):
        config = trainer.load_config(model=tmp_path / name, data="chat.jsonl")
        terms = connection_terms(config, language.make_task(config, with_data=False))
        return islands.Island(roster, name, like=np.ones(4, "f4"), cut=whole(), tls=None, terms=terms)

    for name in "ab":
        tiny.write("llama", tmp_path / name)
    fields = json.loads((tmp_path / "b/tokenizer.json").read_text())
    if part == "vocabulary":
        ids = fields["model"]["vocab"]
        ids["x"], ids["y"] = ids["y"], ids["x"]
    else:
        (tmp_path / "b/chat_template.jinja").write_text("{% for m in messages %}{{ m.content }}{% endfor %}")
    (tmp_path / "b/tokenizer.json").write_text(json.dumps(fields))  # another layout of the file is no difference

    with contextlib.ExitStack() as stack:
        a, b = (site(name, islands.directory(tmp_path / "roster")) for name in "ab")
        stack.callback(a.leave)
        stack.callback(b.leave)
        a.join(np.ones(4, "f4"))
        with pytest.raises(islands.Mismatch, match=f"this run: the tokenizer's {part} must be as on a[^;]*$"):
            b.join(np.ones(4, "f4"))


def test_a_users_task_with_a_model_of_its_own_is_no_language_task(tmp_path):
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class WithModel(trainer.Task):
        model: str = "a flax module"

    config = trainer.load_config(task=WithModel(**vars(slopes.small())), steps=2, num_workers=1)
    _, rows = alone(config, tmp_path / "a", devices=jax.devices()[:1])
    assert rows[-1]["step"] == 2


# The command, in processes of its own


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as processes:

        def start(name, *flags):
            command = [sys.executable, "-m", "crossover_jax", "island", f"--name={name}", f"--workdir={name}", *flags]
            with open(tmp_path / f"{name}.out", "w") as out:
                process = subprocess.Popen(
                    [*command, "--plain_text"], cwd=tmp_path, env=job.environment(1), stdout=out, stderr=out
                )
            processes.enter_context(process)
            processes.callback(process.kill)
            process.said = (tmp_path / f"{name}.out").read_text
            return process

        yield start


def wait_for(condition, *processes):
    deadline = time.monotonic() + 300
    while not condition():
        assert all(process.poll() is None for process in processes), [process.said() for process in processes]
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.slow
def test_unequal_sites_stop_in_the_evening_go_on_in_the_morning_and_end_at_the_pooled_optimum(start, tmp_path):
    address = f"127.0.0.1:{job.free_port()}"
    task = f"--task={pathlib.Path(slopes.__file__)}"
    small = [f"{task}:small", "--found", f"--bind={address}", "--pace_ms=10"]
    small += ["--config.epochs=1", "--config.schedule.learning_rate=0.04"]
    large = [f"{task}:large", f"--join={address}", "--pace_ms=80", "--local_batch_size=80", "--step_log=steps"]
    (tmp_path / "steps").touch()

    def steps():
        return (tmp_path / "steps").read_text().count("\n")

    b, a = start("b", *small), start("a", *large)
    wait_for(lambda: steps() >= 30, a, b)
    shown = view.as_text(view.overview(islands.look(islands.through(address), tls=None)))
    assert ["a", "20,000", "99.0%"] in [line.split()[:3] for line in shown.splitlines()]
    b.send_signal(signal.SIGINT)
    wait_for(lambda: steps() >= 120, a)
    a.send_signal(signal.SIGINT)
    assert [a.wait(300), b.wait(300)] == [130, 130], [a.said(), b.said()]

    b, a = start("b", *small), start("a", *large)
    assert [a.wait(300), b.wait(300)] == [0, 0], [a.said(), b.said()]
    assert "begins from a, at its step" in b.said() or "has a stale state" in b.said()
    one, other = (np.ravel(read_model(tmp_path / name)[2].params["slope"])[0] for name in "ab")
    assert one == other == pytest.approx(99 / 101, abs=0.05)
    row = json.loads((tmp_path / "a/metrics.jsonl").read_text().splitlines()[-1])
    assert row["own_epochs"] == pytest.approx(1, abs=0.03)


@pytest.mark.slow
def test_a_site_without_a_class_joins_and_one_that_numbers_them_otherwise_is_refused_for_good(start, tmp_path):
    rng = np.random.default_rng(0)
    for name in "cat", "dog", "eel":
        (tmp_path / "all" / name).mkdir(parents=True)
        for number in range(12):
            Image.fromarray(rng.integers(0, 256, (16, 16, 3), np.uint8)).save(tmp_path / f"all/{name}/{number}.png")
    shutil.copytree(tmp_path / "all", tmp_path / "some", ignore=shutil.ignore_patterns("cat"))
    address = f"127.0.0.1:{job.free_port()}"
    common = ["--model=mlp", "--config.batch_size=8", "--config.steps=4", "--config.checkpoint.every=None"]
    a = start("a", *common, "--data=all", "--found", f"--bind={address}")
    c = start("c", *common, "--data=some", f"--roster=a={address}")
    assert c.wait(300) == 1, c.said()
    assert '--config.dataset.classes must be as on a, ["cat", "dog", "eel"], got ["dog", "eel"]' in c.said()
    b = start("b", *common, "--data=some", f"--join={address}")
    assert [b.wait(300), a.wait(300)] == [0, 0], [a.said(), b.said()]
    assert "the run ends with the mean of a, b" in b.said()
