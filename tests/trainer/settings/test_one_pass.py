"""A command is resolved once into a frozen plan, and a resumed run reads that plan. The oracle is the first run."""

import pathlib
import re
import sys

import jax
import pytest
from ml_collections import ConfigDict

from crossover_jax.trainer import load_config
from crossover_jax.trainer.cli import train as command
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.settings import link, resolve
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.stored import StoredSettings
from tests.trainer import line
from tests.trainer.settings.resolving import ONE_DEVICE, ROOT, parse_command, settle

TASK = f"--task={ROOT}/tests/trainer/checkpoints/small_runs.py"
FOUR_HOSTS = ONE_DEVICE._replace(num_hosts=4)


@pytest.fixture(autouse=True)
def _with_a_step_of_one_second(monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))


def plan_of(flags, first=None, allow=(), **stored_values):
    stored = StoredSettings(as_json(first) | stored_values, given_values(first), allow) if first else StoredSettings()
    return settle(parse_command(*flags.split()), FOUR_HOSTS, jax.devices()[:4], stored).config


def list_differences(plan, other):
    return {key for key, value in as_json(plan).items() if as_json(other)[key] != value}


@pytest.mark.parametrize(
    "flags", ["", "--optimizer=muon", "--link=2mbit", "--optimizer=adamw --config.adamw.b1=0.5", "--optimizer=prodigy"]
)
def test_a_run_that_resumes_unchanged_runs_no_rule(flags, monkeypatch):
    first = plan_of(f"{TASK} {flags}")
    monkeypatch.delattr(resolve, "_choose_settings")
    assert as_json(plan_of(f"{TASK} {flags}", first)) == as_json(first)


@pytest.mark.parametrize(
    ("change", "keys"),
    [
        ("", set()),
        ("--lr=0.5", {"schedule.learning_rate"}),
        ("--epochs=3", {"epochs"}),
        ("--config.adamw.b2=0.5", {"gossip_adamw.b2"}),
        ("--config.crossover_overlap.wire=int4", {"crossover_overlap.wire"}),
        ("--config.min_evaluations=100", {"min_evaluations", "eval_every"}),
    ],
)
def test_a_change_leaves_all_that_does_not_depend_on_it(change, keys):
    first = plan_of(TASK)
    assert list_differences(plan_of(f"{TASK} {change}", first, ["algorithm"]), first) == keys


@pytest.mark.parametrize(
    ("began", "now"),
    [
        ("--link=2mbit --optimizer=adamw", "--link=2mbit --optimizer=adamw --algorithm=crossover"),
        ("--optimizer=muon", "--optimizer=muon --link=2mbit"),
        ("--algorithm=allreduce", ""),
    ],
)
def test_another_exchange_has_the_settings_of_a_new_run(began, now):
    resumed = plan_of(f"{TASK} {now}", plan_of(f"{TASK} {began}"), ["algorithm", "link"])
    assert as_json(resumed) == as_json(plan_of(f"{TASK} {now}"))


def test_a_run_keeps_an_earlier_default_but_not_an_earlier_path():
    earlier = {"schedule.cosine.end": 0.25, "dataset.data_dir": "elsewhere"}
    resumed = plan_of(TASK, plan_of(TASK), **earlier)
    assert (resumed.schedule.cosine.end, resumed.dataset.data_dir) == (0.25, "data")


def test_a_plan_is_frozen_and_a_task_gets_a_config_of_its_own():
    def make_task(config):
        assert isinstance(config, ConfigDict)
        assert config.model.options.sizes.to_dict() == {"inner": (2, 3), "empty": {}}
        config.seed = 5
        return line.make_task()

    config = load_config(task=make_task, **{"model.options.sizes": {"inner": [2, 3], "empty": {}}})
    before = as_json(config)
    plan = settle(config, ONE_DEVICE).config
    assert (plan.seed, as_json(config)) == (0, before)
    with pytest.raises(AttributeError, match=r"`config\.schedule\.warmup` is frozen"):
        plan.schedule.warmup = 0.5


def test_a_flag_passes_the_modules_of_the_design_once_and_in_their_order():
    table = (ROOT / "docs/design.md").read_text().partition("## From a flag")[2].split("\n\n")[2]
    documented = re.findall(r"^\| `trainer/((?:cli|settings)/\w+\.py)`", table, re.MULTILINE)
    entries = {"read_command_line", "load_flags", "load", "make_request", "restore_plan", "resolve"}
    visits = []

    def note_call(frame, event, _):
        if event == "call" and frame.f_code.co_name in entries:
            visits.append("/".join(pathlib.Path(frame.f_code.co_filename).parts[-2:]))

    sys.setprofile(note_call)
    try:
        command.main([f"--task={line.__file__}", "--config.simulate=yes", "--segments=2", "--workdir=new", "--dry_run"])
    finally:
        sys.setprofile(None)
    visits = [path for path in visits if path in documented]
    assert visits[: len(documented)] == documented
    assert set(visits[len(documented) :]) == {
        "settings/loading.py"
    }  # the file of a dry run is compared with its preset
