"""The commands of "Between sites" in docs/islands.md, on two hosts that share nothing but a network."""

import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys

import numpy as np
import pytest

from benchmarks.network import hosts
from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.files.workdir import CONFIG, METRICS
from crossover_jax.trainer.settings.checks import config_of
from tests.finetuning.language import tiny

pytestmark = pytest.mark.slow
ROOT = pathlib.Path(__file__).parents[3]
HOSTS = {"a": "host0", "b": "host1"}
# Only the founder is told these: the newcomer must learn them.
SETTINGS = (
    "--lora=2",
    "--config.steps=150",
    "--config.dataset.sequence=64",
    "--config.dataset.held_out=0.2",
    "--config.schedule.learning_rate=0.02",
    "--config.eval_every=1000",
)
# Alone the founder would need minutes, so the newcomer arrives in time on a busy machine too.
PACES = {"a": "--pace_ms=1000", "b": "--pace_ms=100"}


def documented(folder):
    """The commands that make keys, found and join, with their placeholders filled."""
    page = (ROOT / "docs" / "islands.md").read_text()
    block = re.search(r"### Between sites\n.*?```\w+\n(.*?)```", page, re.DOTALL)[1]
    for placeholder, value in {"MODEL": folder / "model", "DATA": "chat.jsonl", "HOST_A": hosts.address(0)}.items():
        block = block.replace(placeholder, shlex.quote(str(value)))
    return [line for line in block.splitlines() if not line.startswith("#")]


def write_inputs(folder):
    tiny.write("llama", folder / "model")
    with open(folder / "chat.jsonl", "w") as file:
        for n in range(120):
            messages = [{"role": "user", "content": f"Double {n}"}, {"role": "assistant", "content": str(2 * n)}]
            print(json.dumps({"messages": messages}), file=file)


def prepare_site(folder, name, command):
    """A host's disk: copies of model and data, its own three files of keys, and the script that it runs."""
    site = folder / HOSTS[name]
    shutil.copytree(folder / "model", site / "model")
    shutil.copy(folder / "chat.jsonl", site)
    (site / "keys").mkdir()
    for file in ("ca.crt", f"{name}.crt", f"{name}.key"):
        shutil.copy(folder / "keys" / file, site / "keys")
    lines = [
        f"{command} {PACES[name]}",
        f"crossover-jax export runs/island-{name} adapter",
        f"crossover-jax export runs/island-{name} merged --merge",
    ]
    (site / "script").write_text("\n".join(lines))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The inputs, and below them each host's disk after the run."""
    try:
        hosts.check()
    except hosts.Missing as error:
        pytest.skip(str(error))
    folder = tmp_path_factory.mktemp("sites")
    write_inputs(folder)
    make_keys, found, join = documented(folder)
    assert "--bind" not in join
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    env = os.environ | {"PATH": path, "CROSSOVER_JAX_CACHE": str(folder / "cache"), "CROSSOVER_JAX_OFFLINE": "1"}
    subprocess.run(make_keys, shell=True, cwd=folder, env=env, check=True)
    prepare_site(folder, "a", " ".join([found, *SETTINGS]))
    prepare_site(folder, "b", join)
    # Each host mounts its own disk over the whole folder, which hides the other's.
    on_host = ["sh", "-c", 'mount --bind "$0/$(hostname)" "$0" && cd "$0" && sh -e script >log', folder]
    command = [sys.executable, "-m", "benchmarks.network.hosts", "--hosts=2", "--rate=20mbit", "--", *on_host]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return folder


def last_row(folder, name):
    lines = (folder / HOSTS[name] / "runs" / f"island-{name}" / METRICS).read_text().splitlines()
    return json.loads(lines[-1])


def model_files(export):
    """All but the card, which tells of the island's own steps."""
    return {path.name: path.read_bytes() for path in export.iterdir() if path.stem not in ("README", "training")}


def test_both_have_trained_and_exchanged(folder):
    for name, host in HOSTS.items():
        assert "the run ends with the mean of a, b\n" in (folder / host / "log").read_text()
        row = last_row(folder, name)
        assert row["step"] > 0
        assert row["participation"] > 0


@pytest.mark.parametrize(("export", "weights"), [("adapter", "adapter_model"), ("merged", "model")])
def test_both_export_the_same_bytes(folder, export, weights):
    of_a, of_b = (model_files(folder / host / export) for host in HOSTS.values())
    assert f"{weights}.safetensors" in of_a
    assert of_a == of_b


def test_transformers_loads_the_export_and_finds_the_loss_that_both_report(folder, tmp_path):
    site = folder / HOSTS["b"]
    config = config_of(json.loads((site / "runs" / "island-b" / CONFIG).read_text()))
    config = derive(config, {"dataset.data_dir": str(folder / "chat.jsonl")})
    held_out = tasks.make_task(config).eval_data
    job = tiny.unpack_batch(held_out.read(np.arange(len(held_out)), None))
    models = {"base": folder / "model", "adapter": site / "adapter", "merged": site / "merged"}
    theirs = tiny.ask_oracle({name: job | {"folder": model} for name, model in models.items()}, tmp_path)
    for name in HOSTS:
        loss = last_row(folder, name)["eval/mean/loss"]
        assert loss < theirs["base"]["loss"] - 0.05
        assert theirs["adapter"]["loss"] == pytest.approx(loss, abs=1e-4)
        assert theirs["merged"]["loss"] == pytest.approx(loss, abs=1e-4)
