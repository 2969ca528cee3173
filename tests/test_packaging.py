"""The release: one version, how to cite, and the bounds of its dependencies. `from_wheel.py` tries the wheel."""

import importlib.metadata
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tomllib

import pytest
import yaml

import crossover_jax as cj
from crossover_jax.commands import extra
from tests.released import inputs

ROOT = pathlib.Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
(LIBRARY_S_OPTAX,) = (text for text in PROJECT["project"]["dependencies"] if text.startswith("optax"))


def test_the_version_has_one_place_and_the_files_about_it_say_the_same():
    assert "version" not in PROJECT["project"]
    assert PROJECT["tool"]["setuptools"]["dynamic"]["version"] == {"attr": "crossover_jax.__version__"}
    newest = re.search(r"^## ([\d.]+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    cited = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    assert cj.__version__ == newest[1] == str(cited["version"])


def test_the_citation_has_the_paper_and_what_the_format_asks_for():
    cited = yaml.safe_load((ROOT / "CITATION.cff").read_text())
    paper = cited["preferred-citation"]
    assert cited["cff-version"] == "1.2.0"
    assert {"message", "title", "authors"} <= cited.keys()
    assert {"type", "title", "authors"} <= paper.keys()
    assert paper["identifiers"] == [{"type": "other", "value": "arXiv:2012.15198"}]


def test_every_module_that_the_trainer_imports_is_in_an_extra():
    """Modules are matched to their distributions. What only tests or tools need is in their own extras."""
    extras = PROJECT["project"]["optional-dependencies"]
    named = {re.split(r"[><=\[;]", name)[0].lower().replace("_", "-") for name in extras["trainer"]}
    named |= {re.split(r"[><=]", name)[0].lower() for name in PROJECT["project"]["dependencies"]}
    named |= {re.split(r"[><=]", name)[0].lower() for name in extras.get("gcs", ())} | {"fsspec"}  # only for gs://
    named |= {re.split(r"[><=]", name)[0].replace("_", "-") for name in extras["huggingface"]}  # imported when needed
    named |= {re.split(r"[><=\[]", name)[0] for name in extras["ray"]}
    named |= {"protobuf", "jaxlib"}  # installed by tensorboardX and jax
    found = set()
    for path in [*(ROOT / "crossover_jax" / "trainer").rglob("*.py"), *(ROOT / "experiments").rglob("*.py")]:
        found |= set(re.findall(r"^\s*(?:from|import) (\w+)", path.read_text(), re.MULTILINE))
    ours = {"crossover_jax", "benchmarks", "experiments", *sys.stdlib_module_names}
    distributions = importlib.metadata.packages_distributions()
    for module in sorted(found - ours):
        owners = {name.lower().replace("_", "-") for name in distributions.get(module, ())}
        assert not owners or owners & named, f"{module} of {owners}"


def test_the_extra_holds_what_the_command_looks_for():
    extras = PROJECT["project"]["optional-dependencies"]
    named = " ".join(extras["trainer"]).replace("-", "_")
    assert [name for name in extra.PACKAGES if name not in named] == []


def test_make_train_installs_the_trainer_alone_and_tests_the_libtpu_that_jax_asks_for(tmp_path):
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)

    def planned(target):
        return subprocess.run(["make", "-n", target], cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    for target in ("train", "lm"):
        assert re.findall(r"pip install.*'(.*)'", planned(target)) == [".[trainer]"]
        assert "tpu" not in planned(target)
        assert ".venv/bin/crossover-jax train" in planned(target)
    assert "'jax[tpu]'" in planned("test")
    assert "libtpu" not in (ROOT / "constraints.txt").read_text()


@pytest.mark.tools
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="the lowest versions are those for Python 3.11")
def test_the_lower_bounds_install_train_and_export(tmp_path):
    """Needs a package index."""
    extras = PROJECT["project"]["optional-dependencies"]
    declared = [*PROJECT["project"]["dependencies"], *extras["trainer"], *extras["huggingface"]]
    declared.remove(LIBRARY_S_OPTAX)  # the trainer's bound is higher
    lowest = [re.sub(r"^([\w-]+)>=", r"\1==", text) for text in declared if not text.startswith("crossover_jax")]
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    python = tmp_path / "venv" / "bin" / "python"
    subprocess.run(
        [sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-compile", *lowest], check=True
    )
    inputs.write_model(tmp_path / "base", hidden_size=16, num_hidden_layers=1)
    inputs.write_chats(tmp_path / "chat.jsonl")
    environment = os.environ | {"PYTHONPATH": str(ROOT), "JAX_NUM_CPU_DEVICES": "2"}
    train = "train --model=./base --data=chat.jsonl --lora=2 --config.num_workers=2 --config.steps=4 --workdir=run"
    for words in (train, train, "export run model", "generate model --prompt=a --max_new_tokens=2"):
        subprocess.run([python, "-m", "crossover_jax", *words.split()], cwd=tmp_path, env=environment, check=True)
    assert (tmp_path / "model" / "adapter_model.safetensors").exists()


def test_the_lowest_optax_that_is_allowed_is_the_one_that_is_tested():
    (tested,) = re.findall(r"^optax==(.*)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert f"optax>={tested}" in PROJECT["project"]["optional-dependencies"]["trainer"]
    (lowest,) = re.findall(r"optax==(\S+)", (ROOT / "Makefile").read_text())
    assert LIBRARY_S_OPTAX.startswith(f"optax>={lowest},")
