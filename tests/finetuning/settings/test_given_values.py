"""The values of the keys of the Hub and of images."""

import json
import pathlib

import pytest

from crossover_jax.finetuning.data.images.loading import parse_classes
from crossover_jax.trainer import load_config
from crossover_jax.trainer.settings.checks import as_json
from tests.finetuning import hub_server
from tests.trainer.settings.resolving import resolve_for_hosts

hub = hub_server.hub


def test_a_run_s_commit_holds_only_for_its_model(hub):
    first = hub.publish("me/base", pathlib.Path("llama"))
    pathlib.Path("run.json").write_text(
        json.dumps(as_json(resolve_for_hosts(load_config(model="me/base", data="a.jsonl"))))
    )
    pathlib.Path("llama/notes.txt").write_text("a change")
    second = hub.publish("me/base", pathlib.Path("llama"))
    other = hub.publish("me/other", pathlib.Path("llama"))
    assert first != second
    for model, commit in {"me/base": first, f"me/base@{second}": second, "me/other": other}.items():
        assert resolve_for_hosts(load_config("run.json", model=model))["model.revision"] == commit
    with pytest.raises(ValueError, match="leave one of the two revisions out"):
        resolve_for_hosts(load_config(model=f"me/base@{second}", data="a.jsonl", **{"model.revision": first}))


def test_python_s_values_are_not_parsed():
    options = {"a": "no", "b": "1234", "c": "None", "d": (1, "2"), "e": {"f": "on"}, "g": None, "h": 1e-4}
    classes = ["tench, Tinca tinca", "goldfish"]
    config = load_config(data="photos", algorithm_options=options, dataset={"classes": classes})
    assert config.algorithm_options.to_dict() == options
    assert list(parse_classes(config.dataset.classes)) == classes
    pathlib.Path("a.json").write_text(json.dumps(as_json(config)))
    pathlib.Path("a.yaml").write_text(
        "algorithm_options: {a: 'no', b: '1234', c: 'None', d: [1, '2'], e: {f: 'on'}, g: null, h: 1e-4}"
    )
    for name in ("a.json", "a.yaml"):
        assert load_config(name).algorithm_options.to_dict() == options
