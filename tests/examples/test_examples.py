"""Each example runs for a few steps: its workers exchange, and the program without gossip is the oracle.

Lines that end in `# new` were added to a program for one device. `# was:` is followed by the code that a line replaced.
So the tests can restore the original program, and one worker must compute the same.
"""

import functools
import io
import pathlib
import pkgutil
import re
from contextlib import redirect_stdout

import jax
import numpy as np
import pytest

from crossover_jax.exchange.codes import Codec
from crossover_jax.exchange.rounds import Rounds
from tests.cases import slow_except, where_installed

ROOT = pathlib.Path(__file__).resolve().parents[2]
NAMES = where_installed(path.stem for path in sorted((ROOT / "examples").glob("*.py")))
STEPS = {"islands": 150}  # default 4; exchanges in the background take time
ALONE = {  # further changes that make one worker plain optax
    "outer_steps": ("outer_optimizer = .*", "outer_optimizer = None  # new"),  # else the one worker takes outer steps
    "own_topology": ("pool = .*", "pool = Pool.from_peers(np.zeros((1, 1, 1), int), 0.5)  # new"),
}
LONG = {"flax_linen", "fsdp_decoder", "lora"}
every_example = pytest.mark.parametrize("name", slow_except(NAMES, *set(NAMES) - LONG))
# CI runs changed copies only of these.
every_example_again = pytest.mark.parametrize("name", slow_except(NAMES, "first", "flax_nnx"))


def source_of(name, root=ROOT):
    """The source of an example, cut to a few steps, on the devices of the tests."""
    source = (root / "examples" / f"{name}.py").read_text()
    source = re.sub(r"^jax\.config\.update\(\"jax_(platforms|num_cpu_devices)\".*\n", "", source, flags=re.MULTILINE)
    source = re.sub(r"^length = 16", "length = 2", source, flags=re.MULTILINE)
    source = source.replace("layers = 32, 64, 2", "layers = 32, 64, 1")  # compilation takes most of the time
    source = source.replace("params = net.init(", "params = jax.jit(net.init)(")  # else each operation is compiled
    source, count = re.subn(
        r"^(\w+, steps = .*), \d+(?=$|  #)", rf"\1, {STEPS.get(name, 4)}", source, flags=re.MULTILINE
    )
    assert count == 1
    return source


def with_one_worker(name):
    source = re.sub(r"^(\w+, steps =) (\(2, 4\)|\d+)", alone, source_of(name), flags=re.MULTILINE)
    if name in ALONE:
        source, count = re.subn(*ALONE[name], source)
        assert count == 1
    return source


def alone(match):
    return f"{match[1]} {'(1, 1)' if '(' in match[2] else 1}"


def original_of(name):
    """The program before gossip was added."""
    lines = []
    for line in source_of(name).splitlines():
        _, was, replaced = line.partition("# was: ")
        if was:
            lines.append(line[: len(line) - len(line.lstrip())] + replaced)
        elif not line.endswith("# new"):
            lines.append(line)
    return "\n".join(lines)


def run(source, name):
    """The namespace of the program after its run, and what it printed."""
    namespace, printed = {"__name__": "__main__"}, io.StringIO()
    with redirect_stdout(printed), jax.numpy_rank_promotion("allow"):  # the default of JAX
        exec(compile(source, f"examples/{name}.py", "exec"), namespace)
    return namespace, printed.getvalue()


@functools.cache
def ran(name):
    return run(source_of(name), name)


def apart(printed):
    return float(re.search(r"^workers are ([\d.]+) apart$", printed, re.MULTILINE)[1])


@every_example
def test_it_is_short_and_ends_in_a_number(name):
    lines = (ROOT / "examples" / f"{name}.py").read_text().splitlines()
    assert len(lines) < 100
    assert sum(line.endswith("# new") or "# was: " in line for line in lines) <= 15
    assert re.fullmatch(r"[a-z ]+ \d+\.\d+", ran(name)[1].splitlines()[-1])


@every_example
def test_the_step_compiles_once(name):
    assert ran(name)[0]["step"]._cache_size() == 1


@every_example_again
def test_workers_exchange(name, monkeypatch):
    """Compared with the same program in which every exchange returns its input."""
    together = apart(ran(name)[1])
    monkeypatch.setattr(Rounds, "at_steps", lambda self, tree, steps: tree)
    monkeypatch.setattr(Rounds, "computes_change", lambda self, tree: False)  # or overlap would bypass `at_steps`
    monkeypatch.setattr(Codec, "subtract", lambda self, theirs, mine: 0 * mine)
    if name == "islands":
        exchange = pkgutil.resolve_name("crossover_jax.islands:Island.exchange")
        monkeypatch.setattr(
            "crossover_jax.islands.Island.exchange",
            lambda self, params, state: exchange(self, params, state) and params,
        )
    assert together < 0.8 * apart(run(source_of(name), name)[1])


@every_example_again
def test_one_worker_is_the_program_without_gossip(name):
    original = original_of(name)
    one, printed = run(with_one_worker(name), name)
    expected, also = run(original, name)
    assert "cj" not in expected
    for a, b in zip(*(jax.tree.leaves(names["model"]) for names in (one, expected)), strict=True):
        assert a is b or np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5) is None  # Equinox: a function
    assert float(printed.split()[-1]) == pytest.approx(float(also.split()[-1]), abs=1e-3)


def test_the_table_of_the_start_page_names_all_examples():
    page = (ROOT / "docs" / "start.md").read_text()
    assert sorted(re.findall(r"^\| \[`(\w+)\.py`\]\(\.\./examples/\1\.py\)", page, re.MULTILINE)) == NAMES
