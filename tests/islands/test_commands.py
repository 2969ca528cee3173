"""The commands for islands that need no trainer."""

import pytest

from crossover_jax.__main__ import main
from crossover_jax.commands.parser import parse
from crossover_jax.islands.commands.declarations import ISLAND


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("", {"found": None, "plain_text": False, "overrides": [], "bind": None}),
        ("--found --plain-text --pace-ms 3", {"found": True, "plain_text": True, "pace_ms": 3.0}),
        ("--nofound --plain_text --noplain-text", {"found": False, "plain_text": False}),
        ("--found=True --plain-text=false", {"found": True, "plain_text": False}),
        ("--step-log=~/a-b --workdir=gs://b/a-b", {"step_log": "/home/a-b", "workdir": "gs://b/a-b"}),
        ("--allow-config-change=a_b,c", {"allow_config_change": ["a_b", "c"]}),
        (
            "--config.b -1 --lr 2 --config lm --config.a --config.b=x=y --noconfig.c",
            {
                "config": "lm",
                "overrides": [
                    *[("--config.b", "-1"), ("--lr", "2"), ("--config.a", None)],
                    *[("--config.b", "x=y"), ("--config.c", "false")],
                ],
            },
        ),
    ],
)
def test_the_forms_of_a_flag(line, expected, monkeypatch):
    monkeypatch.setenv("HOME", "/home")
    args = parse(ISLAND, ["--name=a", *line.split()])
    assert {name: getattr(args, name) for name in expected} == expected


def test_keys_are_written_below_the_home_and_into_folders_that_are_missing(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert main(["islands", "keys", "~/e/keys", "a"]) == 0
    assert (tmp_path / "e/keys/a.key").stat().st_size > 0
