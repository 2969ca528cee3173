"""The imports follow the arrows of docs/design.md."""

import ast
import functools
import pathlib
import re
import sys

import pytest

from crossover_jax.__main__ import COMMANDS
from crossover_jax._base.extensions import EXTENSIONS, INSTALLED

ROOT = pathlib.Path(__file__).parents[1]
ALLOWED = {  # which other folders each folder of the library may import
    "_base": set(),
    "_jaxpr": {"_base"},
    "topology": {"_base"},
    "backends": {"_base", "_jaxpr"},
    "costs": {"_base", "_jaxpr", "topology"},
    "exchange": {"_base", "_jaxpr", "backends", "topology"},
    "workers": {"_base", "_jaxpr", "backends", "topology", "exchange"},
    "algorithms": {"_base", "_jaxpr", "backends", "topology", "exchange", "costs", "migrations"},
    "migrations": {"_base"},
    "islands": {"_base", "topology", "exchange", "algorithms", "migrations"},  # its library
    "commands": {
        "__version__",
        "_base",
        "topology",
        "backends",
        "exchange",
        "costs",
        "workers",
        "algorithms",
    },
    "__main__": {"__version__", "_base", "commands"},  # and by name the one module of the trainer that was chosen
}
LIBRARIES = {"jax", "numpy", "optax", "jaxtyping"}
EXTRAS = {
    "keys.py": {"cryptography"},
    "describe.py": {"matplotlib"},
}  # packages that one file imports inside its functions, and says how to install


@functools.cache
def imports(path):
    return [name for node in ast.walk(ast.parse(path.read_text())) for name in imports_of(node)]


def imports_of(node):
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{alias.name}" for alias in node.names)


def part_of(path):
    return path.relative_to(ROOT / "crossover_jax").parts[0].removesuffix(".py")


PACKAGE = ROOT / "crossover_jax"
ISLANDS = PACKAGE / "islands"
ON_THE_TRAINER = ("sweeps", "finetuning")  # the extensions that have no library
TABLE = PACKAGE / "_base" / "extensions.py"
ABOVE_LIBRARY = {  # the other folders of the islands, and what they may import besides their library and its layers
    "commands": {"commands", "islands.commands"},
    "launch": {"backends", "commands", "trainer", "islands.commands", "islands.launch"},
    "trainer": {"commands", "trainer", "costs", "workers", "islands.commands", "islands.trainer"},
}
FILES = sorted(PACKAGE.rglob("*.py"))


def upper_folder(path):
    """The folder of the islands above their library that a file is in, or None."""
    return next((name for name in ABOVE_LIBRARY if path.is_relative_to(ISLANDS / name)), None)


SOURCES = [p for p in FILES if part_of(p) not in ("__init__", "trainer", *ON_THE_TRAINER) and not upper_folder(p)]
WITHOUT_EXTRAS = [*SOURCES, *(p for p in FILES if upper_folder(p) == "commands")]
WITHOUT_EXTRAS += [extension.folder / extension.commands for extension in INSTALLED]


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


def test_the_top_of_the_package_holds_only_folders():
    assert {path.name for path in (ROOT / "crossover_jax").glob("*.py")} == {"__init__.py", "__main__.py"}


@pytest.mark.parametrize("folder", ["_jaxpr", "topology", "backends", "costs", "exchange", "workers", "algorithms"])
def test_a_folder_says_what_it_may_import(folder):
    docstring = ast.get_docstring(ast.parse((ROOT / "crossover_jax" / folder / "__init__.py").read_text()))
    sentence = docstring.partition("It imports")[2].partition(".")[0]
    assert set(sentence.split("`")[1::2]) == ALLOWED[folder]


def test_the_library_needs_jax_numpy_optax_and_jaxtyping_only():
    for path in WITHOUT_EXTRAS:
        allowed = LIBRARIES | {"crossover_jax"} | set(sys.stdlib_module_names)
        found = {name.split(".")[0] for name in imports(path)}
        assert found <= allowed | EXTRAS.get(path.name, set()), path
        first = {name.split(".")[0] for node in ast.parse(path.read_text()).body for name in imports_of(node)}
        assert first <= allowed, f"{path} imports an extra outside of its functions"


def test_only_these_files_send_messages_to_peers():
    call = re.compile(r"\b(lax|tpus)\.(ppermute|pshuffle|psend|(ragged_)?all_to_all)\b")
    senders = {f"{p.parent.name}/{p.stem}" for p in SOURCES if part_of(p) != "islands" and call.search(p.read_text())}
    assert senders == {
        *("exchange/lowering", "exchange/all_to_all", "exchange/swaps"),  # gossip
        *("exchange/means", "exchange/quantized_allreduce"),  # quantized means
        *("backends/tpus", "workers/collectives"),  # carry the above on TPUs, and where workers share devices
    }


def test_the_arrows_make_no_circle():
    import graphlib

    arrows = {
        part_of(p): {name.split(".")[1] for name in imports(p) if name.startswith("crossover_jax.")} for p in SOURCES
    }
    assert list(graphlib.TopologicalSorter({part: to - {part} for part, to in arrows.items()}).static_order())


def test_only_one_layer_imports_the_internals_of_jax():
    internals = ("jax.extend", "jax.interpreters", "jax._src")
    for path in (ROOT / "crossover_jax").rglob("*.py"):
        if part_of(path) != "_jaxpr":
            assert not [name for name in imports(path) if name.startswith(internals)], path
            assert not any(f"{name}." in path.read_text() for name in internals), path


def test_private_names_of_jax_and_versions_are_in_no_room_but_axes():
    for path in WITHOUT_EXTRAS:
        text = path.read_text()
        assert path.name == "cudnn.py" or "jax._src" not in text, path
        assert "BatchTracer" not in text, path
        assert path.name == "axes.py" or "manual_axis_type" not in text, path


def assignments_to_a_node(source):
    """Lines that assign to what `node`, `self._node` or one of their parts holds. The tables of parts are left out."""
    for target in ast.walk(ast.parse(source)):
        if isinstance(target, ast.Attribute | ast.Subscript) and not isinstance(target.ctx, ast.Load):
            pattern = r"(.*\.)?_?node(\.\w+)*" if isinstance(target, ast.Attribute) else r"(.*\.)?_?node\.\w+"
            if re.fullmatch(pattern, ast.unparse(target.value)):
                yield target.lineno


@pytest.mark.parametrize(
    "line",
    [
        "node.label = x",
        "self._node.stats.due += 1",
        "x, node.superseded_error = y",
        "node.labels[x] = y",
        "del node.superseded_error",
    ],
)
def test_an_assignment_to_a_node_is_found(line):
    assert list(assignments_to_a_node(f"self._node = node\n{line}\nx = node.label")) == [2]


def test_only_a_node_and_its_parts_assign_to_their_attributes():
    for path in SOURCES:
        if part_of(path) == "islands":
            assert not list(assignments_to_a_node(path.read_text())), path


# The trainer, and what lies above it

TRAINER_LAYERS = [  # each imports only itself, earlier layers and the library
    {"__init__", "limits", "quoting", "task", "user_code"},
    {"processes", "models", "configs"},
    {"hardware", "files"},
    {"data"},
    {"settings.request"},  # a task's maker may be given a config
    {"tasks"},
    {"core"},
    {"settings"},
    {"checkpoints"},
    {"reporting"},
    {"hooks", "run"},
    {"loop"},
    {
        "planning",
        *(f"settings.{name}" for name in ("layout", "gossip", "search", "fitting", "resolve")),
    },
    {
        "train",
        "dry_run",
        "evaluation",
        "export",
        "exported_model",
        "preflight",
        "launch",
        "cli",
        "resume_check",
    },
]
OUTER_LAYERS = ["crossover_jax", "benchmarks", "experiments"]


def modules():
    for top in OUTER_LAYERS:
        for path in sorted((ROOT / top).rglob("*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            if not path.is_symlink():
                yield ".".join(parts[:-1] if parts[-1] == "__init__" else parts), path


PATHS = dict(modules())


def own_imports(path):
    """The modules of this project that a file imports, also inside functions."""
    for name in imports(path):
        module = name if name in PATHS else name.rpartition(".")[0]
        if module in PATHS:
            yield module


GRAPH = {name: set(own_imports(path)) - {name} for name, path in PATHS.items()}


def trainer_layer(module):
    parts = [*module.split("."), "__init__"][2:4]
    return next(i for name in (".".join(parts), parts[0]) for i, layer in enumerate(TRAINER_LAYERS) if name in layer)


@pytest.mark.parametrize("module", [name for name in GRAPH if name.startswith("crossover_jax.trainer")])
def test_the_trainer_imports_what_lies_below_it_only(module):
    for other in GRAPH[module]:
        if other.startswith("crossover_jax.trainer"):
            assert trainer_layer(other) <= trainer_layer(module), f"{module} imports {other}"


def test_settings_are_chosen_in_one_folder():
    names = ("put", "with_settings", "with_values", "with_suggestions", "with_choices_of")
    writers = {f"crossover_jax.trainer.configs.config.{name}" for name in names}
    writing = {module for module, path in PATHS.items() if writers.intersection(imports(path))}
    choosing = ("trainer.settings.", "islands.trainer.fitted", "islands.trainer.planning.")
    choosing += ("finetuning.revisions", "finetuning.suggestions")
    choosing = tuple(f"crossover_jax.{name}" for name in choosing)
    assert {module for module in writing if not module.startswith(choosing)} == {
        "crossover_jax.trainer.configs.default",
        "crossover_jax.trainer.planning.advice",  # estimates other configs, for a run that is refused
    }


def test_no_later_function_writes_to_the_config_that_it_is_given():
    write = re.compile(r"^ *(\w+\.)?(?<!jax\.)config((\.\w+|\[.*?\])+ [-+*|]?= |[.\w]*\.update\w*\()", re.MULTILINE)
    for module, path in PATHS.items():
        # `stored_run` builds a config from a record, and Hugging Face's configs are not ours.
        if re.match(
            r"crossover_jax\.(sweeps|finetuning|(islands\.)?trainer)\.(?!settings\.|configs|hugging|.*\.stored_run)",
            module,
        ):
            for function in path.read_text().split("def ")[1:]:
                if match := write.search(function):
                    assert " config = " in function[: match.start()], f"{module}: {match[0]} needs a copy"


def test_the_package_imports_no_benchmark_and_benchmarks_no_experiment():
    for module, path in PATHS.items():
        above = OUTER_LAYERS[OUTER_LAYERS.index(module.partition(".")[0]) + 1 :]
        for name in imports(path):
            assert name.partition(".")[0] not in above, f"{module} imports {name}"


def test_no_module_imports_itself_by_way_of_others():
    import graphlib

    # A package imports its own modules for its callers, and they name it to reach each other.
    arrows = {name: {other for other in below if not name.startswith(f"{other}.")} for name, below in GRAPH.items()}
    assert len(list(graphlib.TopologicalSorter(arrows).static_order())) == len(PATHS)


# The core and its extensions

FOLDERS = [extension.folder.name for extension in EXTENSIONS]
CORE = [path for path in PACKAGE.rglob("*") if path.is_file() and "__pycache__" not in path.parts]
CORE = [path for path in CORE if part_of(path) not in (*FOLDERS, "migrations") and path != TABLE]
# By which a file would speak of an extension: its name, its flags, its group of keys, or the package that it wraps.
NAMES = {"islands": "island", "sweeps": "sweep", "finetuning": r"finetuning|--lora|\blora\.\w|import.*huggingface"}


def test_only_an_extension_imports_itself_even_lazily():
    """`imports` reads whole files. An import by a string would have to spell the extension's package."""
    for path in FILES:
        for folder in set(FOLDERS) - {part_of(path)}:
            assert not [name for name in imports(path) if name.split(".")[:2] == ["crossover_jax", folder]], path
            assert path == TABLE or f"crossover_jax.{folder}" not in path.read_text(), path
        relative = [node for node in ast.walk(ast.parse(path.read_text())) if getattr(node, "level", 0)]
        assert not relative, f"{path} has a relative import, which these tests cannot follow"


@pytest.mark.parametrize("folder", FOLDERS)
def test_no_file_of_the_core_names_an_extension(folder):
    naming = [path for path in CORE if re.search(NAMES[folder], f"{path.name} {path.read_text()}", re.IGNORECASE)]
    assert not naming


def test_no_further_file_of_the_core_speaks_of_hugging_face_or_lora():
    words = re.compile(r"hugging ?face|(?<![a-z])lora(?![a-z])", re.IGNORECASE)
    assert {path.relative_to(PACKAGE).as_posix() for path in CORE if words.search(path.read_text())} == {
        # They pass on the Hub's token and cache.
        *(f"trainer/launch/templates/{name}" for name in ("Dockerfile", "by_hand.sh", "openmpi.sh", "tpu_pod.sh")),
        *(f"trainer/launch/templates/{name}.yaml" for name in ("indexed_job", "jobset", "jobset_tpu")),
        *("trainer/launch/templates/slurm.sbatch", "trainer/launch/constraints.txt"),
        # These mean the adapters of a user's own model, the package `datasets`, other trainers' flags, or --model.
        *("_jaxpr/roles.py", "_jaxpr/weight_flow.py", "algorithms/presets.py", "algorithms/transforms.py"),
        *("exchange/mixing.py", "trainer/settings/task_summary.py", "trainer/tasks/nnx.py"),
        *(f"trainer/data/{name}.py" for name in ("containers", "examples", "pipelines", "split_names")),
        *("commands/foreign_flags.py", "commands/plain_flags.py"),
    }


def test_the_islands_library_and_upper_folders_import_only_what_they_may():
    for path in (path for path in FILES if path.is_relative_to(ISLANDS)):
        allowed = ABOVE_LIBRARY.get(upper_folder(path), set())
        for name in imports(path):
            package, first, second = [*name.split("."), "", ""][:3]
            if package == "crossover_jax" and first == "islands":
                assert second not in ABOVE_LIBRARY or f"islands.{second}" in allowed, f"{path} imports {name}"
            elif package == "crossover_jax" and (PACKAGE / first).is_dir() and first:
                assert first in ALLOWED["islands"] | allowed, f"{path} imports {name}"


def test_the_table_s_entry_points_exist_and_its_declarations_import_only_the_core():
    for extension in INSTALLED:
        entries = extension.read(extension.commands).entries({command.name: command for command in COMMANDS})
        points = (*extension.functions.values(), *extension.checks.values(), *(entry.main for entry in entries))
        assert extension.modules.keys() <= PATHS.keys()
        for name in filter(None, (*points, extension.kinds, extension.suggest)):
            module, _, function = name.partition(":")
            assert re.search(rf"^(def {function}\(|{function} = )", PATHS[module].read_text(), re.MULTILINE), name
        for path in filter(None, (extension.commands, extension.keys, extension.flags)):
            assert not [
                name for name in imports(extension.folder / path) if extension.folder.name in name.split(".")
            ], path
