"""The programs and commands of the last release's README, guides and examples still work.

They come from that release's commit. What today's pages and examples hold unchanged is left to the tests of these.
"""

import ast
import json
import re

import pytest

from tests import test_docs
from tests.examples import test_examples
from tests.pages import ROOT, blocks, commands_of_the_readme_s_table
from tests.released import sources

# The changelog's upgrade steps that a documented program needs: by file, its text and what to write instead.
UPGRADES = {  # the adapter's step is to take today's, which no longer needs these
    "examples/trainers/maxtext_crossover.py": {
        "from crossover_jax.migrations.calls import list_lost_leaves, match_stored_leaves\n": ""
    }
}
images = test_docs.images


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    tree = sources.unpacked(sources.LAST, tmp_path_factory, ("README.md", "docs", "examples"))
    for name, steps in UPGRADES.items():
        text = (tree / name).read_text()
        for old, new in steps.items():
            assert old in text, f"version {sources.LAST} needs this step no more"
            text = text.replace(old, new)
        (tree / name).write_text(text)
    (tree / "docs/design.md").unlink()  # which is for contributors
    return tree


def changed_pages(release, language):
    """Yield each page that has blocks which today's pages lack, with these blocks."""
    today = {block.strip() for page in test_docs.PAGES for block in blocks(page, language)}
    for page in [release / "README.md", *sorted(release.glob("docs/*.md"))]:
        if changed := [block for block in blocks(page, language) if block.strip() not in today]:
            yield page, changed


def changed_examples(release, pattern):
    for path in sorted((release / "examples").rglob(pattern)):
        today = ROOT / path.relative_to(release)
        if not today.exists() or today.read_bytes() != path.read_bytes():
            yield path


def look_up_names(source):
    """All that a program takes from the package exists. This is for programs that cannot run here."""
    nodes, namespace = list(ast.walk(ast.parse(source))), {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom) and re.match(r"\w+ crossover_jax\b", ast.unparse(node)):
            exec(ast.unparse(node), namespace)
    for text in (ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute)):
        if re.fullmatch(r"[\w.]+", text) and text.partition(".")[0] in namespace:
            eval(text, namespace)


def test_the_programs_of_its_pages_run(release, tmp_path_factory, monkeypatch):
    for page, changed in changed_pages(release, "python"):
        for block in filter(test_docs.is_marked, changed):
            look_up_names(block)
        if not all(map(test_docs.is_marked, changed)):  # the whole page, since its blocks build on each other
            test_docs.test_the_programs_of_a_page_run(page, tmp_path_factory.mktemp("page"), monkeypatch)


def test_the_config_files_of_its_pages_have_known_keys(release, tmp_path):
    for page, _ in changed_pages(release, "yaml"):
        test_docs.test_the_config_files_of_a_page_have_known_keys(page, tmp_path)


def test_the_commands_of_its_pages_are_understood_and_run(release, request, tmp_path_factory, monkeypatch, capsys):
    for words in commands_of_the_readme_s_table(release):
        test_docs.check_flags(release / "README.md", *test_docs.command_of(words))
    for page, changed in changed_pages(release, "bash"):
        folder = tmp_path_factory.mktemp("page")
        test_docs.test_the_commands_of_a_page_are_understood(page, folder, monkeypatch, capsys)
        if any(test_docs.long_commands(page)) and not all(map(test_docs.is_marked, changed)):
            data, folder = request.getfixturevalue("images"), tmp_path_factory.mktemp("page")
            test_docs.test_the_commands_of_a_page_run_in_a_short_form(page, data, folder)


def test_its_examples_run(release, tmp_path_factory):
    for path in changed_examples(release, "*.py"):
        look_up_names(path.read_text())
        if path.parent.name == "examples":
            test_examples.run(test_examples.source_of(path.stem, release), path.stem)
        elif path.parent.name == "algorithms":
            task = release / "examples/tasks/linen_task.py"
            train_briefly(tmp_path_factory, f"--task={task}", f"--algorithm={path}:{path.stem}", "--num_workers=4")
        elif path.parent.name == "tasks" and path.stem in ("linen_task", "nnx_task"):  # the others need more packages
            train_briefly(tmp_path_factory, f"--task={path}")
    for path in changed_examples(release, "*.ipynb"):
        cells = [
            "".join(cell["source"]) for cell in json.loads(path.read_text())["cells"] if cell["cell_type"] == "code"
        ]
        look_up_names(re.sub(r"(?m)^(\s*)[!%](.*\\\n)*.*", r"\1pass", "\n".join(cells)))


def train_briefly(tmp_path_factory, *flags):
    test_docs.run_short_form(["crossover-jax", "train", "--workdir=run", *flags], tmp_path_factory.mktemp("example"))
