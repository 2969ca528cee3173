"""The imports follow the arrows of docs/design.md."""

import ast
import pathlib

import pytest

ROOT = pathlib.Path(__file__).parents[1]
ALLOWED = {  # which of our modules each part of the library may import
    "checks": set(),
    "topology": {"checks"},
    "leaves": {"axes"},
    "axes": set(),
    "traced": set(),
    "text": set(),
    "deprecated": set(),
    "plan": set(),
    "profiles": set(),
    "cuts": {"checks", "leaves"},
    "wire": {"leaves"},
    "specs": {"leaves"},
    "consensus": {"leaves"},
    "guard": {"axes", "traced"},
    "mesh": {"axes", "checks", "leaves"},
    "devices": {"axes"},
    "packing": {"axes", "cuts", "devices", "leaves"},
    "lowering": {"leaves", "topology", "wire"},
    "steps": {"axes", "leaves"},
    "means": {"axes", "leaves", "wire"},
    "mixing": {"axes", "checks", "cuts", "deprecated", "leaves"}
    | {"lowering", "means", "packing", "steps", "topology", "wire"},
    "optimizers": {"guard", "leaves"},
    "algorithms": {"axes", "checks", "deprecated", "leaves", "mixing", "optimizers"},
    "push_sum": {"algorithms", "axes", "cuts", "deprecated", "leaves"}
    | {"lowering", "mixing", "optimizers", "packing", "topology"},
    "outer_steps": {"algorithms", "axes", "checks", "leaves", "mixing", "optimizers", "packing", "steps"},
    "periods": {"checks", "leaves", "steps"},
    "adam": {"axes", "checks", "leaves"},
    "presets": {"algorithms", "checks", "cuts", "deprecated", "leaves", "mixing"}
    | {"optimizers", "packing", "push_sum", "topology"},
    "resize": {"checks", "leaves", "push_sum"},
    "copies": {"axes", "deprecated", "leaves", "mesh"},
    "workers": {"axes", "copies", "deprecated", "guard", "leaves", "mesh"},
    "islands": {"checks", "cuts", "leaves", "text", "topology", "wire"},
    "doctor": {"cuts", "mixing", "plan", "profiles", "text", "topology", "workers"},
    "__main__": {"topology", "plan", "text", "islands", "doctor", "mesh"},
}
LIBRARIES = {"jax", "numpy", "optax", "jaxtyping"}
EXTRAS = {
    "keys.py": {"cryptography"},
    "describe.py": {"matplotlib"},
}  # packages that one file imports inside its functions, and says how to install


def imports(path):
    for node in ast.walk(ast.parse(path.read_text())):
        yield from imports_of(node)


def imports_of(node):
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{alias.name}" for alias in node.names)


def part_of(path):
    return path.relative_to(ROOT / "crossover_jax").parts[0].removesuffix(".py")


SOURCES = [p for p in sorted((ROOT / "crossover_jax").rglob("*.py")) if part_of(p) != "__init__"]


@pytest.mark.parametrize("path", SOURCES, ids=lambda p: str(p.relative_to(ROOT)))
def test_imports_follow_the_arrows(path):
    part = part_of(path)
    for name in imports(path):
        first, *rest = name.split(".")
        if first == "crossover_jax":
            assert rest[0] in ALLOWED[part] | {part}, f"{path.name} imports {name}"
        assert first != "experiments"
        if part == "topology":
            assert first not in ("jax", "optax"), "topology is numpy only"


def test_the_library_needs_jax_numpy_optax_and_jaxtyping_only():
    import sys

    allowed = LIBRARIES | {"crossover_jax"} | set(sys.stdlib_module_names)
    for path in SOURCES:
        found = {name.split(".")[0] for name in imports(path)}
        assert found <= allowed | EXTRAS.get(path.name, set()), path
        first = {name.split(".")[0] for node in ast.parse(path.read_text()).body for name in imports_of(node)}
        assert first <= allowed, f"{path} imports an extra outside of its functions"


def test_only_lowering_sends_messages():
    senders = [p.name for p in SOURCES if "lax.ppermute(" in p.read_text()]
    assert senders == ["lowering.py"]


def test_the_arrows_make_no_circle():
    import graphlib

    arrows = {
        part_of(p): {name.split(".")[1] for name in imports(p) if name.startswith("crossover_jax.")} for p in SOURCES
    }
    assert list(graphlib.TopologicalSorter({part: to - {part} for part, to in arrows.items()}).static_order())


def lines_of_functions(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.FunctionDef):
            has_text = ast.get_docstring(node) is not None
            first = node.body[1] if has_text and len(node.body) > 1 else node.body[0]
            yield node.name, node.end_lineno - first.lineno + 1


def test_files_and_functions_hold_one_idea():
    for path in SOURCES:
        assert len(path.read_text().splitlines()) <= 350, path
        for name, length in lines_of_functions(path):
            assert length <= 45, f"{name} in {path.name} has {length} lines"
    lines = {path: len(path.read_text().splitlines()) for path in (ROOT / "crossover_jax").rglob("*.py")}
    of_islands = sum(count for path, count in lines.items() if "islands" in path.parts)
    # 500 of these lines are for islands of several hosts, the state that a newcomer starts from, kept connections,
    # bad links, full disks, and others that are away, silent or stopped. 40 are the package's example.
    assert of_islands <= 3070
    # About 900 of these lines are not the method: 380 are for the doctor and the advice of `plan`, which no program
    # imports; 160 for errors that name a wrong argument; 100 for whole Equinox models; 140 for batches split by name,
    # Explicit axes, two levels and many processes; 140 for infinities, frozen layers, line searches, sums of gradients,
    # rematerialization, a part of the model at each step, and models of more than 2³¹ elements.
    # 75 more are for an average with rounded messages.
    assert sum(lines.values()) - of_islands <= 5835


def test_private_names_of_jax_and_versions_are_in_no_room_but_axes():
    for path in SOURCES:
        text = path.read_text()
        assert "jax._src" not in text, path
        assert "BatchTracer" not in text, path
        assert path.name == "axes.py" or "manual_axis_type" not in text, path
