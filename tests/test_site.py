"""The site has all pages and all public names, and no broken links."""

import ast
import doctest
import importlib.util
import inspect
import pathlib
import re
import subprocess
import sys

import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax import islands, topology
from crossover_jax.__main__ import COMMANDS
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.settings.checks import flat_settings
from tests.pages import blocks

ROOT = pathlib.Path(__file__).resolve().parents[1]
BUILD = ROOT / "docs" / "build_site.py"


@pytest.fixture(scope="module")
def site():
    spec = importlib.util.spec_from_file_location("build_site", BUILD)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def sources(site, tmp_path_factory):
    folder = tmp_path_factory.mktemp("site") / "sources"
    site.assemble(folder)
    return folder


def test_the_reference_has_every_public_name_with_its_docstring(sources):
    reference = (sources / "api.md").read_text()
    parts = re.split(r"^## (.*)$", reference, flags=re.MULTILINE)[1:]
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    assert "### Task\n" in sections["crossover_jax.trainer.task"]
    for package in (cj, topology, islands):
        text = sections[package.__name__]
        public = {n for n in vars(package) if not n.startswith("_") and not inspect.ismodule(getattr(package, n))}
        public -= {"Any", "sys"}
        assert set(re.findall(r"^### (\w+)$", text, re.MULTILINE)) == public
        for name in public:
            value = getattr(package, name)
            if callable(value):
                assert inspect.getdoc(value).split("\n")[0].replace("<-", "←") in text, name
    assert "* `pool`: who receives from whom; it must be row-stochastic" in reference
    assert "\n".join(("```pycon", ">>> import crossover_jax as cj")) in reference


def test_the_reference_begins_with_the_names_of_the_first_program(sources):
    opening = (sources / "api.md").read_text().partition("\n## ")[0]
    listed = set(re.findall(r"\(api\.md#(\w+)\)", opening))
    first_program = "".join(list(blocks(ROOT / "docs" / "start.md", "python"))[:2])
    assert set(re.findall(r"\bcj\.(\w+)", first_program)) <= listed <= set(vars(cj))


def test_the_reference_has_constructors_and_methods(sources):
    reference = (sources / "api.md").read_text()
    assert "    advertise: str | None = None," in reference
    for method in (islands.Island.join, islands.Island.exchange, topology.Pool.matrix, cj.Cut.segment_of):
        assert inspect.getdoc(method).split("\n")[0].replace("<-", "←") in reference


def test_the_reference_has_every_config_key_with_its_default(sources):
    page = (sources / "config.md").read_text()
    shown = {
        key: ast.literal_eval(value) for key, value in re.findall(r"^\| `(\S+)` \| `(.*?)` \|", page, re.MULTILINE)
    }
    assert shown == flat_settings(default.get_config())
    assert "| `log_every` | `20` | steps between logged metrics, and between checks for NaN |" in page
    assert re.search(r"`model.options`.* \| the model's own options", page)


def test_the_reference_has_every_flag_of_every_command(sources):
    parts = re.split(r"^## (.*)$", (sources / "commands.md").read_text(), flags=re.MULTILINE)[1:]
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    for command in COMMANDS:
        text = " ".join(sections[command.name].split())
        for flag in command.flags:
            assert flag.help in text, (command.name, flag.name)


@pytest.mark.parametrize("package", [cj, topology, islands], ids=lambda package: package.__name__)
def test_every_public_name_has_an_example(site, package):
    """In its own docstring, or in the code of its package's. pytest runs both."""
    examples = doctest.DocTestParser().get_examples
    used = set(re.findall(r"\w+", re.sub("#.*", "", "".join(x.source for x in examples(package.__doc__)))))
    names = {name for name, _ in site.public_names(package.__name__) if not name.startswith("_")}
    assert {name for name in names - used if not examples(getattr(package, name).__doc__)} == set()


def functions_of_the_guides(site):
    parts = ("Gossip", "The trainer", "Hardware", "Extensions")
    guides = {"index", *(name for part in parts for name in site.CONTENTS[part])}
    pages = [ROOT / page for page, name in site.pages().items() if name.removesuffix(".md") in guides]
    names = {name for page in pages for name in re.findall(r"\bcj\.(\w+)", page.read_text())}
    return {name: getattr(cj, name) for name in names if inspect.isfunction(getattr(cj, name))}


def test_the_functions_that_the_guides_teach_state_their_arguments_and_results(site):
    functions, lacking = functions_of_the_guides(site), []
    assert {"per_worker", "diloco", "muon"} <= functions.keys()
    for name, function in functions.items():
        docstring = inspect.getdoc(function)
        listed = re.findall(r"^  \**(\w+): ", docstring, re.MULTILINE)
        lacking += [(name, argument) for argument in inspect.signature(function).parameters if argument not in listed]
        if "\nReturns:\n" not in docstring:
            lacking.append((name, "Returns"))
        if any("vmap" in example.source for example in doctest.DocTestParser().get_examples(docstring)):
            lacking.append((name, "an example with per_worker"))
    assert lacking == []


def test_every_page_is_in_the_contents_and_every_link_leads_to_one(site, sources):
    pages = {path.stem for path in sources.glob("*.md")}
    assert {name for names in site.CONTENTS.values() for name in names} == pages - {"index"}
    for path in sources.glob("*.md"):
        text = re.sub(r"^```.*?^```", "", path.read_text(), flags=re.DOTALL | re.MULTILINE)
        for target in re.findall(r"\]\((?!https?:)([^)\s]+)\)", text):
            assert (sources / (target.partition("#")[0] or path.name)).exists(), (path.name, target)
    for name in ("first", "fsdp_decoder"):
        assert (ROOT / "examples" / f"{name}.py").read_text() in (sources / "examples.md").read_text()


def test_pictures_are_there_and_that_of_an_exchange_is_what_its_pool_says(sources):
    for name in ("index", "concepts", "results", "benchmarks_headline"):
        for picture in re.findall(r"!\[[^\]]*\]\(([^)]*)\)", (sources / f"{name}.md").read_text()):
            assert (sources / picture).exists(), (name, picture)
    spec = importlib.util.spec_from_file_location("pictures", ROOT / "docs" / "pictures.py")
    pictures = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(pictures)
    for picture in pictures.PICTURES:
        assert (ROOT / "docs" / f"{picture.__name__}.svg").read_text() == picture()
    text = pictures.exchange()
    pool, table = pictures.drawn()
    curves = re.findall(r"M\d+ (\d+)C.* (\d+)\" fill=\"none\" stroke=\"(.*?)\"", text)
    rows = sorted({int(start) for start, _, _ in curves})
    arrows = [(rows.index(int(start)), rows.index(int(end))) for start, end, _ in curves]
    n = len(rows)
    for s, p in enumerate(table[0]):
        drawn = np.zeros((n, n))
        for j, i in arrows[s * n : (s + 1) * n]:
            drawn[i, [i, j]] = 0.5
        np.testing.assert_array_equal(drawn, pool.matrix(p))
    assert [pictures.COLOURS[j] for j, _ in arrows] == [colour for _, _, colour in curves]


@pytest.mark.tools
def test_the_site_is_built_without_a_warning_and_a_dead_link_is_one(site, sources, tmp_path):
    pytest.importorskip("sphinx", reason="Sphinx comes with the extra `docs`, which `make docs` installs")
    done = subprocess.run([sys.executable, BUILD, tmp_path / "site"], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert len(list((tmp_path / "site").glob("*.html"))) > 15
    assert "--task: FILE" in (tmp_path / "site" / "config.html").read_text()  # flags can be copied
    with open(sources / "start.md", "a") as page:
        page.write("\n[nowhere](algorithms.md#nowhere)\n")
    build = [sys.executable, "-m", "sphinx", "-W", "-q", "-b", "html", sources, tmp_path / "dead"]
    done = subprocess.run(build, capture_output=True, text=True)
    assert done.returncode != 0
    assert "nowhere" in done.stderr
