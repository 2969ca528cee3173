"""The documentation as a site: the pages of this folder, the README, the examples, and the references.

    make docs    # or: python docs/build_site.py build/site

The references of the API, of the commands and of the config keys are made from the code. Links and anchors that lead
nowhere are errors. Needs `pip install '.[docs]'`, but not the trainer's packages.
"""

import ast
import importlib
import inspect
import pathlib
import posixpath
import re
import shutil
import sys
import textwrap
from collections.abc import Iterator

from crossover_jax.__main__ import COMMANDS
from crossover_jax.commands import screens
from crossover_jax.trainer.configs.declaration import ABSENT, Key
from crossover_jax.trainer.configs.keys import SECTIONS

ROOT = pathlib.Path(__file__).resolve().parents[1]
# The pages that lie beside the programs which measure: each index, and then its folders.
MEASUREMENTS = {
    path.relative_to(ROOT).as_posix(): "_".join(path.parent.relative_to(ROOT).parts)
    for top in ("experiments", "benchmarks")
    for path in [ROOT / top / "README.md", *sorted(ROOT.glob(f"{top}/*/README.md"))]
}
OTHERS = {
    "README.md": "index.md",
    **{page: f"{name}.md" for page, name in MEASUREMENTS.items()},
    "examples/trainers/README.md": "other_trainers.md",
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "security.md",
    "CHANGELOG.md": "changes.md",
}
CONTENTS = {
    "Gossip": ["switch", "start", "sharding", "algorithms", "overlap", "topologies", "diloco", "results"],
    "The trainer": ["trainer", "python", "tasks", "images", "text", "export", "reliability"],
    "Hardware": ["gpus", "cluster", "machines", "troubleshooting"],
    "Extensions": ["islands", "other_trainers", "finetune", "sweeps"],
    "Reference": ["concepts", "commands", "config", "api", "spellings", "limits", "examples", "security", "changes"],
    "Studies": [name for name in MEASUREMENTS.values() if name.startswith("experiments")],
    "Benchmarks": [name for name in MEASUREMENTS.values() if name.startswith("benchmarks")],
    "For contributors": ["contributing", "design", "protocol"],
}
DEFAULTS = "crossover_jax/trainer/configs/keys.py"
PARTS = {
    name: f"{name.replace('.', '/')}/__init__.py"
    for name in ("crossover_jax", "crossover_jax.topology", "crossover_jax.islands")
}
COMMON_NAMES = {
    "crossover_adamw": "replace `optax.adamw`, and add the default gossip",
    "crossover_muon": "replace `optax.contrib.muon`, and add that gossip",
    "with_crossover": "add that gossip to SGD and its like",
    "crossover_sgd": "Crossover-SGD with every part open, for research",
    "allreduce_sgd": "average gradients exactly, on fast links",
    "diloco": "exchange only every few steps, on slow links",
    "as_optax": "use an algorithm as an optax optimizer",
    "make_mesh": "assign devices to workers",
    "on_devices": "put several workers on each device",
    "copies": "give each worker a copy of the state",
    "per_worker": "compile one worker's step for all workers",
    "in_place": "adapt a step of Flax NNX",
    "consensus_distance": "see how far the workers disagree",
    "final_model": "get the model to evaluate and to keep",
    "mean_over_workers": "average any state over the workers",
}
OF_TASKS = {
    "crossover_jax.trainer.settings.loading": ("load_config",),
    "crossover_jax.trainer.train": ("train",),
    "crossover_jax.trainer.planning.inspection": ("inspect_data",),
    "crossover_jax.islands.trainer.train": ("train_island",),
    "crossover_jax.trainer.export": ("export",),
    "crossover_jax.islands.trainer.export": ("export",),
    "crossover_jax.trainer.exported_model": ("load_model",),
    "crossover_jax.finetuning.tasks.language": ("language_task",),
    "crossover_jax.finetuning.tasks.text": ("load_text",),
    "crossover_jax.trainer.task": ("Task", "Variables", "Loss", "Trained"),
    "crossover_jax.trainer.tasks.nnx": ("nnx_task",),
    "crossover_jax.trainer.tasks.images": ("classify",),
}
CONF = """
project = "crossover_jax"
html_title = "crossover_jax"
extensions = ["myst_parser"]
html_theme = "furo"
html_static_path = ["site.css"]
html_css_files = ["site.css"]
myst_heading_anchors = 4
smartquotes = False  # they would turn the hyphens of --data into a dash
"""


def pages() -> dict[str, str]:
    """The site's name of each page, by its path in the repository."""
    own = {f"docs/{path.name}": path.name for path in sorted((ROOT / "docs").glob("*.md"))}
    return {**OTHERS, **own}


def rewritten(text: str, page: str) -> str:
    """A page with its links as on the site. A link to something that is not on the site becomes plain text."""
    names, folder = pages(), posixpath.dirname(page)

    def link(match: re.Match) -> str:
        told, target = match.groups()
        path, _, anchor = target.partition("#")
        whole = posixpath.normpath(posixpath.join(folder, path)) if path else page
        if whole in names:
            # On the site a page has a title, not the name of a file.
            told = title_of(whole) if re.fullmatch(r"`[\w/.]+\.md`", told) else told
            return f"[{told}]({names[whole]}{'#' if anchor else ''}{anchor})"
        if whole == DEFAULTS:
            return "[The config reference](config.md)"
        if found := re.fullmatch(r"examples/(?:trainers/(?=\w+_adapter))?(\w+)\.py", whole):
            return f"[{told}](examples.md#{found[1]})"
        return f"[{told}]({posixpath.basename(whole)})" if whole.endswith(".svg") else told  # all are in one folder

    return re.sub(r"\[([^\]]+)\]\((?!https?:)([^)\s]+)\)", link, text)


def title_of(page: str) -> str:
    return re.search(r"^# (.*)", (ROOT / page).read_text(), re.MULTILINE)[1]  # pyrefly: ignore  # each has one


def examples() -> str:
    """All example programs, in full."""
    parts = ["# Examples\n\nWhat gossip added to a program ends in `# new`. What was there stands behind `# was:`."]
    for path in [*sorted(ROOT.glob("examples/*.py")), *sorted(ROOT.glob("examples/trainers/*_adapter.py"))]:
        parts.append(f"## {path.stem}\n\n```python\n{path.read_text()}```")
    return "\n\n".join(parts) + "\n"


def commands() -> str:
    """The full help of every command."""
    parts = ["# Commands", f"```text\n{screens.overview(COMMANDS)}\n```"]
    for command in COMMANDS:
        parts.append(f"## {command.name}\n\n```text\n{screens.screen(command, is_full=True)}\n```")
    return "\n\n".join(parts) + "\n"


def config() -> str:
    """Every config key, from its declaration."""
    parts = [
        "# Config keys",
        "Set a key with `--config.KEY=VALUE`, or in [a config file](trainer.md#configs). Shipped configs change some "
        "of these defaults. An algorithm or optimizer reads only the group that has its name.",
    ]
    for title, keys in SECTIONS.items():
        header = ["| key | default | meaning | rules |", "|---|---|---|---|"]
        parts += [f"## {title}", "\n".join([*header, *map(row_of, keys)])]
    return "\n\n".join(parts) + "\n"


def row_of(key: Key) -> str:
    default = "" if key.default in (ABSENT, {}) else f"`{key.default!r}`"
    readers = "; ".join(reader.description.rstrip(",") for reader in key.read_by)
    rules = [
        f"Must be {key.check.requirement}." if key.check else "",
        f"Read only by {readers}." if readers else "",
        {"same": "", "free": "May change on resume.", "resize": "May change with `--resume_workers`."}[key.on_resume],
    ]
    cells = [f"`{key.name}`", default, key.help, " ".join(filter(None, rules))]
    return f"| {' | '.join(cells)} |"


def public_names(part: str) -> Iterator[tuple[str, str]]:
    """Public names of a package, each with the module that it is imported from."""
    for node in ast.parse((ROOT / PARTS[part]).read_text()).body:
        if isinstance(node, ast.ImportFrom) and node.module != "typing":
            is_package = (ROOT / str(node.module).replace(".", "/")).is_dir()  # then the names are modules
            if not is_package:
                yield from ((alias.asname or alias.name, node.module) for alias in node.names)


def reference() -> str:
    """Every public name with its signature and docstring."""
    rows = [f"| [`{name}`](api.md#{name}) | {purpose} |" for name, purpose in COMMON_NAMES.items()]
    parts = [
        "# API\n\nMost training loops need only these names of `crossover_jax`:",
        "\n".join(["| use | to |", "|---|---|", *rows]),
        "All public names follow. The tests run every example.",
    ]
    for part in PARTS:
        about = ast.get_docstring(ast.parse((ROOT / PARTS[part]).read_text()))
        parts.append(f"## {part}\n\n{as_markdown(about)}")
        for name, module in sorted(public_names(part)):
            if not name.startswith("_"):
                parts.append(entry(name, module))
    for module, names in OF_TASKS.items():
        parts += [f"## {module}", *(entry(name, module) for name in names)]
    return "\n\n".join(parts) + "\n"


def entry(name: str, module: str) -> str:
    source = inspect.getsource(importlib.import_module(module))
    tree = ast.parse(source)
    homes = {alias.name: x.module for x in tree.body if isinstance(x, ast.ImportFrom) for alias in x.names}
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name == name:
            assert ast.get_docstring(node), f"{module}.{name} has no docstring"
            of_methods = [f"#### `{name}.{method.name}`\n\n{described(source, method)}" for method in methods(node)]
            return "\n\n".join([f"### {name}", described(source, node), *of_methods])
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:  # another name of a function
            was = ast.unparse(node.value)
            return (
                entry(was, homes[was] or "").replace(f"### {was}", f"### {name}").replace(f"def {was}(", f"def {name}(")
            )
    if name in homes:  # the module passes it on
        return entry(name, homes[name] or "")
    raise ValueError(f"{module} must define {name}.")


def methods(node: ast.FunctionDef | ast.ClassDef) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """The constructor of a class, and its public methods that have a docstring."""
    for x in node.body if isinstance(node, ast.ClassDef) else ():
        is_method = isinstance(x, ast.FunctionDef | ast.AsyncFunctionDef)
        if is_method and (x.name == "__init__" or (not x.name.startswith("_") and ast.get_docstring(x))):
            yield x


def described(source: str, node: ast.FunctionDef | ast.ClassDef) -> str:
    kinds = [f"@{x}\n" for x in map(ast.unparse, node.decorator_list) if x in ("property", "classmethod")]
    code = "".join(kinds) + textwrap.dedent(header(source, node))
    return f"```python\n{code}\n```\n\n{as_markdown(ast.get_docstring(node) or '')}"


def header(source: str, node: ast.FunctionDef | ast.ClassDef) -> str:
    """The definition as in the source, up to the docstring; for a class, its fields too."""
    lines = source.splitlines()
    until = node.body[0].lineno - 1
    fields = [ast.unparse(x) for x in node.body if isinstance(x, ast.AnnAssign) and isinstance(node, ast.ClassDef)]
    return "\n".join([*lines[node.lineno - 1 : until], *(f"    {field}" for field in fields)])


def as_markdown(docstring: str) -> str:
    """Arguments become a list, examples become code; indented equations are code already."""
    parts = []
    for paragraph in docstring.split("\n\n"):
        if paragraph.startswith(">>>"):
            parts.append(f"```pycon\n{paragraph}\n```")
        elif paragraph.startswith(("Args:\n", "Attributes:\n", "Raises:\n")):
            heading, _, listed = paragraph.partition("\n")
            listed = textwrap.dedent(listed)
            if heading != "Args:":
                parts.append(heading)
            parts.append(re.sub(r"^([\w.*]+(?:, [\w.]+)*): ", r"* `\1`: ", listed, flags=re.MULTILINE))
        else:
            parts.append(paragraph.replace("<-", "←"))
    return "\n\n".join(parts)


def assemble(folder: pathlib.Path) -> None:
    """Write the sources of the site."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for page, name in pages().items():
        (folder / name).write_text(rewritten((ROOT / page).read_text(), page))
    for picture in (ROOT / "docs").glob("*.svg"):
        shutil.copy(picture, folder)
    shutil.copy(ROOT / "docs" / "site.css", folder)
    (folder / "examples.md").write_text(examples())
    (folder / "commands.md").write_text(commands())
    (folder / "config.md").write_text(config())
    (folder / "api.md").write_text(reference())
    (folder / "conf.py").write_text(CONF)
    trees = [
        f"\n```{{toctree}}\n:caption: {title}\n:hidden:\n\n{chr(10).join(names)}\n```\n"
        for title, names in CONTENTS.items()
    ]
    with open(folder / "index.md", "a") as file:
        file.writelines(trees)


def main(out: pathlib.Path) -> int:
    """Build the site in `out`; returns 0 if there was no warning."""
    from sphinx.cmd import build

    sources = out.with_name(f"{out.name}-sources")
    assemble(sources)
    return build.main(["-W", "--keep-going", "-q", "-E", "-b", "html", str(sources), str(out)])


if __name__ == "__main__":
    sys.exit(main(pathlib.Path(*sys.argv[1:])))
