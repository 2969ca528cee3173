"""Language models in the trainer: resume, sharding, export and generation."""

import json
import signal
import subprocess
import sys

import jax
import numpy as np
import pytest

from crossover_jax.finetuning import generate
from crossover_jax.finetuning.models import layers
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer import processes, tasks
from crossover_jax.trainer.configs import finetune
from crossover_jax.trainer.export import export
from crossover_jax.trainer.train import train
from tests.finetuning.language import tiny
from tests.finetuning.language.test_model import config_of, mean_loss, variables_of
from tests.trainer.helpers import assert_same_bits, drop_timings, override_config, read_rows, sigterm_at

QUESTION = "Double 7"


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    with open(folder / "chat.jsonl", "w") as file:
        for n in range(120):
            messages = [{"role": "user", "content": f"Double {n}"}, {"role": "assistant", "content": str(2 * n)}]
            print(json.dumps({"messages": messages}), file=file)
    config = finetune.get_config()
    config.model.name = str(tiny.write("llama", folder / "model"))
    config.dataset.update({"data_dir": str(folder / "chat.jsonl"), "sequence": 64, "held_out": 0.2})
    config.update({"num_workers": 2, "batch_size": 8, "micro_batches": 1, "eval_batch_size": 8, "simulate": "yes"})
    config.update({"steps": 4, "log_every": 1, "eval_every": 100.0})
    config.lora.rank = 2
    config.checkpoint.every = 2
    config.schedule.learning_rate = 0.02
    return config.lock()


@pytest.fixture(scope="module")
def run(config, tmp_path_factory):
    workdir = tmp_path_factory.mktemp("run")
    state, rows = train(config, workdir, devices=jax.devices()[:1])
    return workdir, jax.device_get(state), rows


def held_out(config):
    split = tasks.make_task(config).eval_data
    return split.read(np.arange(len(split)), None)


def answer(capsys, model, *flags):
    capsys.readouterr()
    generate.main([str(model), f"--prompt={QUESTION}", "--max_new_tokens=8", *flags])
    return capsys.readouterr().out


def test_exports_have_the_reported_loss_and_the_runs_answer(config, run, tmp_path, capsys):
    workdir, _, rows = run
    batch = held_out(config)

    def loss_of(model):
        task = language.make_task(config_of(model), with_data=False)
        return jax.jit(lambda variables: mean_loss(task, variables, batch))(variables_of(task))

    assert rows[-1]["eval/mean/loss"] < loss_of(config.model.name) - 0.05
    of_run = answer(capsys, workdir)
    for merge in (False, True):
        out = tmp_path / str(merge)
        export(workdir, out, merge=merge)
        assert (out / "adapter_config.json").exists() != merge
        assert loss_of(out) == pytest.approx(rows[-1]["eval/mean/loss"], abs=1e-4)
        assert answer(capsys, out) == of_run
    sampled = [answer(capsys, out, "--temperature=2", f"--seed={seed}") for seed in (1, 1, 2)]
    assert sampled[0] == sampled[1] != sampled[2]


def test_only_adapters_are_in_the_state(run):
    _, state, _ = run
    assert {path[-1].key for path, _ in jax.tree.leaves_with_path(state.params)} == {"lora_A", "lora_B"}


@pytest.mark.slow
def test_a_stopped_run_resumes_to_the_same_bits_and_only_on_the_same_base(config, run, tmp_path):
    _, whole, rows = run
    one = jax.devices()[:1]
    with pytest.raises(processes.Preempted):
        train(config, tmp_path / "run", devices=one, on_step=sigterm_at(1))
    with pytest.raises(ValueError, match="frozen weights"):
        train(
            override_config(config, model__name=str(tiny.write("llama", tmp_path / "other", rope_theta=7))),
            tmp_path / "run",
        )
    state, _ = train(config, tmp_path / "run", devices=one)
    assert_same_bits(state, whole)
    assert drop_timings(read_rows(tmp_path / "run"))[-1] == drop_timings(rows)[-1]


KILLED = """
import json, os, signal, sys, time
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.settings.checks import config_of
from ml_collections import ConfigDict
from crossover_jax.trainer.files.paths import run_path
from crossover_jax.trainer.train import train

def kill(step):
    if step.number == 3:
        while 2 not in checkpoints.steps(run_path("workdir", sys.argv[2])):
            time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)

train(ConfigDict(config_of(json.loads(sys.argv[1])).to_dict()), sys.argv[2], on_step=kill)
"""


@pytest.mark.slow
def test_a_killed_run_resumes_to_the_same_bits(config, run, tmp_path, compiled_alike):
    command = [sys.executable, "-c", KILLED, (run[0] / "config.json").read_text(), tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == -signal.SIGKILL, done.stderr
    steps = []
    state, _ = train(config, tmp_path, devices=jax.devices()[:1], on_step=lambda step: steps.append(step.number))
    assert steps == [3, 4]
    assert_same_bits(state, run[1])


@pytest.mark.parametrize(
    ("name", "rank", "options"),
    [
        ("plain", 2, {}),
        pytest.param("qwen3", None, {"remat": True}, marks=pytest.mark.slow),
        pytest.param("gemma3", 2, {"quantize": "nf4"}, marks=pytest.mark.slow),
    ],
)
def test_fsdp_and_tensor_axes_inside_workers_change_nothing(config, name, rank, options, tmp_path, monkeypatch):
    monkeypatch.setattr(layers, "MLP_TOKENS", 50)
    model = tiny.write(name, tmp_path / "model", attention_dropout=0.0)
    # SGD, because Adam magnifies the rounding of gradients that are zero in theory.
    config = override_config(config, model__name=str(model), lora__rank=rank, checkpoint__every=None, optimizer="sgd")
    config.adamw = finetune.default.get_config().adamw
    with config.unlocked():
        config.model.options.update(options)
    config.micro_batches = 2 if options else 1
    plain, plain_rows = train(config, tmp_path / "plain", devices=jax.devices()[:1])
    inner = override_config(config, simulate="no", inner__fsdp=2, inner__tensor=2)
    sharded, rows = train(inner, tmp_path / "sharded", devices=jax.devices()[:8])
    assert rows[-1]["eval/mean/loss"] == pytest.approx(plain_rows[-1]["eval/mean/loss"], abs=1e-4)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), sharded.params, plain.params)
    assert any(leaf.addressable_shards[0].data.size < leaf.size / 2 for leaf in jax.tree.leaves(sharded.params))


@pytest.mark.slow
def test_transformers_and_peft_find_the_reported_loss_and_our_answer_in_each_export(config, run, tmp_path, capsys):
    workdir, _, rows = run
    reported = dict.fromkeys(("adapter", "merged"), rows[-1]["eval/mean/loss"])
    export(workdir, tmp_path / "adapter")
    export(workdir, tmp_path / "merged", merge=True)
    others = {"qwen3": None, "decoder": None, "mistral": None, "gemma3": None, "gemma3_respelled": 2}
    for name, rank in others.items():
        model = name if name == "decoder" else tiny.write(name, tmp_path / f"{name}-base")
        _, rows = train(override_config(config, model__name=str(model), lora__rank=rank), tmp_path / f"{name}-run")
        reported[name] = rows[-1]["eval/mean/loss"]
        export(tmp_path / f"{name}-run", tmp_path / name)
    job = tiny.unpack_batch(held_out(config)) | {"prompts": [QUESTION], "max_new_tokens": 8}
    theirs = tiny.ask_oracle({name: job | {"folder": tmp_path / name} for name in reported}, tmp_path)
    for name, loss in reported.items():
        assert theirs[name]["loss"] == pytest.approx(loss, abs=1e-4), name
        assert answer(capsys, tmp_path / name) == f"{theirs[name]['text/0']}\n", name
