"""Presets and the commands of released runs get the settings that version 0.9 gave them, but for the new defaults."""

import json
import pathlib
import re
import sysconfig

import pytest

from crossover_jax.migrations.configs import migrate_config
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.stored import read_stored_settings
from tests.cases import slow_except
from tests.released import make
from tests.released.archives import unpack_archive
from tests.trainer.settings.resolving import ROOT, parse_command, settle

COMMANDS = make.COMMANDS | make.ON_FILES
DEFAULTS = json.loads((make.HERE / "trainer_0.9.json").read_text())["config"]
KEYS = migrate_config(DEFAULTS).keys()
RECORDED = dict(map(json.loads, (make.HERE / "resolved_0.9.jsonl").read_text().splitlines()))


def resolve_case(case, *flags, settle=settle):
    """Return the values of "NAME new", "NAME resumed" or "HOSTS FLAGS" under the keys that 0.9 had."""
    name, *words = case.split()
    record = None
    if name in COMMANDS:
        unpack_archive(make.HERE / f"{name}.tar.xz", ".")
        pathlib.Path("experiments").symlink_to(ROOT / "experiments")
        pathlib.Path("configs").symlink_to(ROOT / "crossover_jax/finetuning/configs")
        if words == ["resumed"]:
            run = pathlib.Path("run")
            record = checkpoints.load_record(run, checkpoints.steps(run)[-1])._replace(provenance={})
        words = re.findall(r"--(?:config|model|data|lora|link|task|algorithm|optimizer)\S+", COMMANDS[name])
    cluster = Cluster(Target("cpu"), "cpu", int(name) if name.isdigit() else 1, 4, None)
    values = as_json(settle(parse_command(*words, *flags), cluster, None, read_stored_settings(record)).config)
    values["dataset.data_dir"] = values["dataset.data_dir"].replace(sysconfig.get_path("stdlib"), "STDLIB")
    if record is None or record.config.get("dataset.date") is None:
        values["dataset.date"] = None
    return {key: value for key, value in values.items() if key in KEYS or "options." in key}


def select_cases(*, of_islands):
    cases = [case for case in RECORDED if ("island" in case) == of_islands]
    return slow_except(cases, *(case for case in list(RECORDED)[::7] if case in cases))


@pytest.mark.parametrize("case", select_cases(of_islands=False))
@pytest.mark.finetuning
def test_a_command_resolves_as_in_version_0_9(case, tmp_path, monkeypatch):
    check_case(case, tmp_path, monkeypatch)


def check_case(case, tmp_path, monkeypatch, settle=settle):
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    expected = migrate_config(DEFAULTS | RECORDED[case])
    is_new_overlap = expected.get("algorithm") == "crossover_overlap" and not case.endswith("resumed")
    if is_new_overlap:
        expected["crossover_overlap.peers"] = 1
    if not case.endswith("resumed"):
        expected |= {"diloco.refuse_outliers": True}
    if re.fullmatch(r"(3|16) --config=\w+", case):  # between hosts, the old default now needs its name
        case += " --algorithm=crossover"
    plain = [f"--config.{key}=True" for key in ("adamw.plain", "muon.plain") if expected.pop(key, False)]
    assert resolve_case(case, *([] if case.endswith("resumed") else plain), settle=settle) == expected
