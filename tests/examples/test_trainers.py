"""Small rewrites of public training programs (in trainers/), and how gossip changes each.

`# was:` is followed by the code that the next line replaces. `# new` marks an added line, at its end or on the line
before. `# gone:` is followed by removed code. So the tests can restore the program without gossip, count the changed
lines, and use that program as the oracle.
"""

import difflib
import functools
import pathlib
import re
import shutil
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import crossover_jax as cj
from tests.examples.trainers.common import SAVE_EVERY, latest_step

FOLDER = pathlib.Path(__file__).parent / "trainers"
STEPS = 8


class Shape(NamedTuple):
    before: int  # lines that the public program needed when it was first changed by hand
    lines: int  # lines that the program in trainers/ needs
    params: Callable[[dict[str, Any]], Any]  # the parameters of all workers, from the program's names
    atol: float  # how far one worker may be from the original, and a mesh from its simulation
    saves: bool = False
    axis: str = "worker"
    inner: dict[str, int] | None = None  # axes that the program names in its constraints


def of_state(names):
    return names["state"].params


def of_last_step(names):
    """The model of the last step, because the program gives the average the same name."""
    return names["last"][0][0]


def of_module(kind):
    return lambda names: nnx.state(names["state"][0], kind)


# Adam divides by the size of past gradients. Where they are nearly zero, as for adapters that start at zero, rounding
# decides. So its bound is wider, and wider still with momentum in bfloat16. Parameters move by 0.08.
SGD, ADAM, ROUNDED = 1e-5, 1e-4, 2e-3
SHAPES = {
    "big_vision": Shape(9, 6, lambda names: names["state"]["params"], ROUNDED, saves=True, inner={"data": 1}),
    "cookbook_lbfgs": Shape(5, 5, of_module(nnx.Param), SGD),
    "cookbook_lora": Shape(5, 5, of_module(nnx.LoRAParam), ROUNDED),
    "equinox_mnist": Shape(11, 5, of_last_step, ADAM),
    "equinox_parallelism": Shape(13, 7, of_last_step, ADAM),
    "equinox_stateful": Shape(11, 6, of_last_step, ADAM),
    "flax_mnist": Shape(10, 5, of_module(nnx.Param), SGD),
    "gemma": Shape(10, 4, of_state, ADAM),
    "haiku_mnist": Shape(7, 6, of_state, ADAM),
    "imagenet": Shape(12, 6, of_state, SGD, saves=True, axis="batch"),
    "lm1b": Shape(14, 6, of_state, ADAM, saves=True),
    "lookahead": Shape(8, 5, lambda names: names["params"].fast, ADAM),
    "nanodo": Shape(16, 8, of_state, ADAM, saves=True, inner={"data": 1}),
    "nanogpt": Shape(7, 4, of_state, ADAM, saves=True),
    "nnx_toy": Shape(10, 5, of_module(nnx.Param), ADAM),
    "purejaxrl": Shape(5, 5, of_state, ADAM),
}
# These need more than half of the lines they once took. Five are always needed: import, optimizer, copies, the step of
# all workers, and the average; four if two share a line. So five lines cannot be halved. A step that updates in place
# is called differently. Haiku and two Equinox programs pass no parameters to the optimizer without gossip.
MORE_THAN_HALF = {
    "big_vision",
    "cookbook_lbfgs",
    "cookbook_lora",
    "equinox_parallelism",
    "equinox_stateful",
    "haiku_mnist",
    "lookahead",
    "nanogpt",
    "purejaxrl",
}
# These are slow; others show the same faster.
SLOW = {
    "big_vision",
    "cookbook_lbfgs",
    "cookbook_lora",
    "equinox_mnist",
    "equinox_parallelism",
    "flax_mnist",
    "gemma",
    "haiku_mnist",
    "lm1b",
    "nanodo",
    "nanogpt",
    "nnx_toy",
    "purejaxrl",
}


def marked(names):
    return [pytest.param(name, marks=pytest.mark.slow if name in SLOW else ()) for name in names]


every_shape = pytest.mark.parametrize("name", marked(SHAPES))


def source_of(name):
    return (FOLDER / f"{name}.py").read_text()


def gossip_of(name):
    """The program with gossip, without its marks."""
    source = re.sub(r"^ *# (was|gone|new\b).*\n", "", source_of(name), flags=re.MULTILINE)
    return re.sub(r"  # new$", "", source, flags=re.MULTILINE)


def original_of(name):
    """The program before gossip was added."""
    lines, skips = [], False
    for line in source_of(name).splitlines():
        mark = re.match(r"( *)# (was|gone|new\b):? ?(.*)", line)
        if mark:
            indent, kind, text = mark.groups()
            lines += [indent + text] if kind != "new" else []
            skips = kind != "gone"
        elif not (skips or line.endswith("  # new")):
            lines.append(line)
        else:
            skips = False
    return "\n".join(lines) + "\n"


def code(source):
    return [line for line in source.splitlines() if line.strip() and not line.strip().startswith("#")]


@pytest.fixture(scope="module")
def compiled():
    """A list that grows by one with each program that XLA compiles."""
    events = []

    def listen(event, duration_secs, **_):
        if event.endswith("backend_compile_duration"):
            events.append(duration_secs)

    jax.monitoring.register_event_duration_secs_listener(listen)
    yield events
    jax.monitoring.unregister_event_duration_listener(listen)


@pytest.fixture(scope="module")
def run(compiled):
    def run(source, name, n, workers, folder=None):
        """The program's names after its run, in which the tests set `n`, `workers` and `steps`."""
        source, count = re.subn(r"^n, workers, steps.*$", "", source, flags=re.MULTILINE)
        assert count == 1
        names = {"__name__": f"trainers.{name}", "n": n, "workers": workers, "steps": STEPS, "folder": folder}
        copied, compiles, last = [], [], []

        def copies(*args, **options):
            copied.append(library_copies(*args, **options))
            return copied[-1]

        def per_worker(*args, **options):
            step = library_per_worker(*args, **options)

            def counted(*args):
                before = len(compiled)
                result = step(*args)
                compiles.append(len(compiled) - before)
                last[:] = [result]
                return result

            return counted

        library_copies, library_per_worker = cj.copies, cj.per_worker
        with pytest.MonkeyPatch.context() as patch, jax.numpy_rank_promotion("allow"):  # the default of JAX
            patch.setattr(cj, "copies", copies)
            patch.setattr(cj, "per_worker", per_worker)
            exec(compile(source, f"tests/examples/trainers/{name}.py", "exec"), names)
        return names | {"copied": copied, "compiles": compiles, "last": last}

    return run


def mesh_of(name, n=8, inner=None):
    inner = inner or SHAPES[name].inner
    devices = jax.devices()[: n * np.prod([*(inner or {}).values()], dtype=int)]
    return cj.make_mesh(n, inner, devices=devices, axis=SHAPES[name].axis)


@pytest.fixture(scope="module")
def ran(run, tmp_path_factory):
    """Runs each program once in each way."""

    @functools.cache
    def ran(name, way):
        if way == "original":
            return run(original_of(name), name, 1, None)
        n = 1 if way == "one" else 8
        folder = tmp_path_factory.mktemp(name) if SHAPES[name].saves and way == "mesh" else None
        with pytest.MonkeyPatch.context() as patch:
            if way == "alone":
                patch.setattr(cj, "crossover_sgd", lambda optimizer, n: cj.mix_after(optimizer, cj.chain()))
            return run(gossip_of(name), name, n, mesh_of(name) if way == "mesh" else n, folder)

    return ran


def arrays(tree):
    """The arrays of a tree in numpy, with random keys as their bits."""
    leaves = [x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array | np.ndarray)]
    typed = [jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key) for x in leaves]
    return [np.asarray(jax.random.key_data(x) if key else x) for x, key in zip(leaves, typed, strict=True)]


def assert_close(found, expected, **tolerance):
    assert arrays(expected)
    for a, b in zip(arrays(found), arrays(expected), strict=True):
        np.testing.assert_allclose(a, b, **tolerance)


def test_every_program_is_in_the_table():
    assert {path.stem for path in FOLDER.glob("*.py")} - {"common", "conftest"} == set(SHAPES)


def test_the_reference_says_how_many_lines_each_needs():
    page = (FOLDER.parents[2] / "docs" / "start.md").read_text()
    lines = [shape.lines for shape in SHAPES.values()]
    assert re.search(r"\[Sixteen small versions\].* in four to eight changed", page)
    assert (len(lines), min(lines), max(lines)) == (16, 4, 8)


@pytest.mark.parametrize("name", SHAPES)
def test_lines_that_gossip_adds_or_changes(name):
    original, gossip = code(original_of(name)), code(gossip_of(name))
    assert not any("cj." in line or "crossover" in line for line in original)
    added = [line for line in difflib.ndiff(original, gossip) if line.startswith("+ ")]
    assert len(added) == SHAPES[name].lines, "\n".join(added)
    assert (2 * len(added) > SHAPES[name].before) == (name in MORE_THAN_HALF)


@pytest.mark.slow
@pytest.mark.parametrize("line", range(SHAPES["lookahead"].lines))
def test_none_of_five_lines_can_be_left_out(line, ran, run):
    """Without the optimizer's line the workers train alone. Without any other the program fails."""
    original, gossip = code(original_of("lookahead")), code(gossip_of("lookahead"))
    changes = [spans for tag, *spans in difflib.SequenceMatcher(None, original, gossip).get_opcodes() if tag != "equal"]
    # A change of two lines is an added one, then one that replaces a line of the original.
    at, was = [(i, original[a:b] if i == d - 1 else []) for a, b, c, d in changes for i in range(c, d)][line]
    source = "\n".join([*gossip[:at], *was, *gossip[at + 1 :]])
    if "as_optax" in gossip[at]:
        assert_close(run(source, "lookahead", 8, 8)["model"], ran("lookahead", "alone")["model"], rtol=0, atol=ADAM)
    else:
        with pytest.raises(Exception, match=r"'cj' is not defined|shape|`copies`"):
            run(source, "lookahead", 8, 8)


@every_shape
def test_workers_exchange(name, ran):
    together, alone = (cj.consensus_distance(SHAPES[name].params(ran(name, way))) for way in ("simulated", "alone"))
    assert together < 0.5 * alone


@every_shape
def test_one_worker_is_the_original(name, ran):
    assert_close(ran(name, "one")["model"], ran(name, "original")["model"], rtol=0, atol=SHAPES[name].atol)


@every_shape
def test_a_mesh_and_simulated_agree(name, ran):
    found, expected = (SHAPES[name].params(ran(name, way)) for way in ("mesh", "simulated"))
    assert_close(found, expected, rtol=0, atol=SHAPES[name].atol)


@every_shape
@pytest.mark.parametrize("way", ["mesh", "simulated"])
def test_the_step_compiles_once_and_takes_the_memory_of_the_state(name, way, ran):
    """An unused donation would raise a warning, and warnings are errors."""
    names = ran(name, way)
    assert names["compiles"] == [1, *[0] * (len(names["compiles"]) - 1)]
    for copied in names["copied"]:
        assert all(x.is_deleted() for x in jax.tree.leaves(copied) if jnp.issubdtype(x.dtype, jnp.inexact))


@every_shape
@pytest.mark.parametrize("way", ["mesh", "simulated"])
def test_the_averaged_model_is_better_than_the_first_one(name, way, ran):
    names = ran(name, way)
    assert names["after"] < 0.95 * names["before"]


@pytest.mark.parametrize("name", marked(name for name, shape in SHAPES.items() if shape.saves))
def test_a_checkpoint_of_all_workers_goes_on_bit_for_bit(name, ran, run):
    whole = ran(name, "mesh")
    assert latest_step(whole["folder"]) == STEPS
    shutil.rmtree(whole["folder"] / str(STEPS))
    assert latest_step(whole["folder"]) == SAVE_EVERY
    resumed = run(gossip_of(name), name, 8, mesh_of(name), whole["folder"])
    assert len(resumed["compiles"]) == len(whole["compiles"]) * SAVE_EVERY // STEPS
    for a, b in zip(arrays(resumed["state"]), arrays(whole["state"]), strict=True):
        np.testing.assert_array_equal(a, b)
    assert resumed["compiles"] == [1, *[0] * (len(resumed["compiles"]) - 1)]


@pytest.mark.slow
def test_nanodo_with_workers_of_two_devices(run, monkeypatch):
    """The model is one segment. Each device sends its half, so other cuts would group the elements differently."""
    crossover_sgd = cj.crossover_sgd
    monkeypatch.setattr(cj, "crossover_sgd", lambda optimizer, n: crossover_sgd(optimizer, n, cut=cj.whole()))
    shape, gossip = SHAPES["nanodo"], gossip_of("nanodo")
    found, expected = (run(gossip, "nanodo", 4, workers) for workers in (mesh_of("nanodo", 4, {"data": 2}), 4))
    assert_close(shape.params(found), shape.params(expected), rtol=0, atol=shape.atol)
    assert found["compiles"] == [1, *[0] * (len(found["compiles"]) - 1)]
