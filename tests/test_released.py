"""The library still has the names of the last release, and what any release pickled loads.

`released/surface_*.txt` lists what the release offered, read from its package by `inspect`; `...` stands for a default
that is no literal.
"""

import functools
import inspect
import pathlib
import pickle
import pkgutil
import re

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.migrations.pickles import Unpickler
from tests.released import pickles

RELEASED = pathlib.Path(__file__).parent / "released"
VERSIONS = [f"0.{minor}" for minor in range(1, 15)]
LAST = VERSIONS[-1]


def takes_every_call(today, old):
    """Whether today's signature has the old parameters in their places, with their defaults, and needs no others."""
    positional = [p for p in today.parameters.values() if p.kind == p.POSITIONAL_OR_KEYWORD]
    for position, parameter in enumerate(old.parameters.values()):
        kept = today.parameters.get(parameter.name)
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            if not any(other.kind == parameter.kind for other in today.parameters.values()):
                return False
            continue
        if kept is None or not has_default_of(kept, parameter):
            return False
        if parameter.kind == parameter.POSITIONAL_OR_KEYWORD and positional[position : position + 1] != [kept]:
            return False
    added = [new for new in today.parameters.values() if new.name not in old.parameters]
    return all(new.default is not new.empty or new.kind in (new.VAR_POSITIONAL, new.VAR_KEYWORD) for new in added)


def has_default_of(kept, old):
    if old.default is old.empty:
        return True
    if old.default is ...:
        return kept.default is not kept.empty
    return kept.default == old.default


def is_kept(entry):
    """Whether `module:name(parameters)` still takes those parameters. Raises if the name is gone."""
    path, bracket, parameters = entry.partition("(")
    found = pkgutil.resolve_name(path.replace(":", "."))
    if not bracket:
        return True
    return takes_every_call(inspect.signature(found), inspect.signature(eval(f"lambda {parameters[:-1]}: None")))


def test_every_released_name_is_there_and_takes_its_parameters():
    entries = (RELEASED / f"surface_{LAST}.txt").read_text().splitlines()
    assert [entry for entry in entries if not is_kept(entry)] == []


def test_every_release_has_left_a_run():
    changelog = (RELEASED.parents[1] / "CHANGELOG.md").read_text()
    assert set(re.findall(r"^## (\d+\.\d+)", changelog, re.MULTILINE)) == set(VERSIONS)
    assert {path.name.partition("-")[0] for path in RELEASED.glob("*.tar.xz")} == set(VERSIONS)


# Pickles name their classes by the module in which these were

PICKLED = VERSIONS[VERSIONS.index("0.5") :]
PICKLED_SINCE = {
    "diloco": "0.6",
    "gossip_lars": "0.6",
    "diloco_stream": "0.7",
    "muon": "0.7",
    "overlap": "0.9",
    "sketch": "0.10",
    "crossover_adamw": "0.11",
    "with_crossover": "0.11",
}


# The last versions whose states need a conversion. Today's steps differ slightly from theirs.
CONVERTED = {"gossip_adamw": "0.12", "sketch": "0.12", "crossover_adamw": "0.13", "with_crossover": "0.13"}


def is_pickled(name, version):
    return PICKLED.index(version) >= PICKLED.index(PICKLED_SINCE.get(name, "0.5"))


@pytest.fixture(scope="module", params=PICKLED)
def pickled(request):
    with (RELEASED / f"{request.param}.pickle").open("rb") as file:
        load = Unpickler(file).load if request.param in ("0.5", "0.6") else functools.partial(pickle.load, file)
        return load() | {"version": request.param}


@pytest.mark.parametrize(
    ("pickled", "name"),
    [(version, name) for version in PICKLED for name in pickles.ALGORITHMS if is_pickled(name, version)],
    indirect=["pickled"],
)
def test_a_pickled_state_trains_on_as_in_that_version(name, pickled):
    at_step_3, at_step_6 = pickled["states"][name]
    algorithm = pickles.ALGORITHMS[name]()
    if name in CONVERTED and VERSIONS.index(pickled["version"]) <= VERSIONS.index(CONVERTED[name]):
        params = cj.mean_over_workers(at_step_3[0])
        state = cj.load_adamw_state(cj.copies((params, algorithm.init(params)), pickles.WORKERS), at_step_3)
        means = cj.mean_over_workers((pickles.train(algorithm, range(3, 6), state)[0], at_step_6[0]))
        jax.tree.map(functools.partial(np.testing.assert_allclose, atol=0.05), *means)
        return
    continued = pickles.train(algorithm, range(3, 6), at_step_3)
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6), continued, at_step_6)


@pytest.mark.parametrize(("pickled", "name"), [("0.9", "overlap")], indirect=["pickled"])
def test_orbax_restores_a_released_state_into_a_new_one(name, pickled, tmp_path):
    checkpointer = pytest.importorskip("orbax.checkpoint").StandardCheckpointer()
    at_step_3, at_step_6 = pickled["states"][name]
    algorithm = pickles.ALGORITHMS[name]()
    with checkpointer:
        checkpointer.save(tmp_path / "state", at_step_3)
        checkpointer.wait_until_finished()
        restored = checkpointer.restore(tmp_path / "state", pickles.train(algorithm, []))
    continued = pickles.train(algorithm, range(3, 6), restored)
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6), continued, at_step_6)


def test_pickled_records_are_today_s(pickled):
    for name, expected in pickles.records().items():
        record = pickled["records"][name]
        assert type(record) is type(expected), name
        if name == "function":
            assert record is expected
        elif name == "pool":
            np.testing.assert_array_equal(record.matrix(1), expected.matrix(1))
        elif name == "contraction":
            assert record == pytest.approx(expected)
        else:
            np.testing.assert_equal(record, expected, name)
