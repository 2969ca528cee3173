"""A full fine-tuning as a large one is stored and exported, and what other programs make of an export."""

import json
import math
import os
import re
import shutil
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy
from huggingface_hub import constants

from crossover_jax import trainer
from crossover_jax.finetuning import generate
from crossover_jax.finetuning.huggingface import pretrained, repository, saving, weights
from crossover_jax.trainer import checkpoints, export
from crossover_jax.trainer.checkpoints import omissions
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.finetuning import hub_server
from tests.finetuning.documents import tokenizer_cases
from tests.finetuning.language import tiny
from tests.needs import skip_or_fail_in_ci
from tests.released import inputs, make
from tests.trainer.helpers import assert_same_bits

hub = hub_server.hub


def train(folder, model="base", **keys):
    """Four steps of two workers that send differences, in `folder`, as if the state were large."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(omissions, "LARGE", 0)
        config = trainer.load_config(
            model=model,
            data="chat.jsonl",
            num_workers=2,
            steps=4,
            eval_every=100.0,
            dataset={"sequence": 64},
            crossover={"wire": "int8"},
            checkpoint={"every": 2, "keep": 9},
            schedule={"learning_rate": 0.01},
            **keys,
        )
        return trainer.train(config, "run", devices=jax.devices()[:2])


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    folder = tmp_path_factory.mktemp("full")
    inputs.write_model(folder / "base")
    inputs.write_chats(folder / "chat.jsonl")
    state, rows = train(folder)
    return folder, jax.device_get(state), rows[-1]


def stopped_at(step, folder, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "copy")
    for later in range(step + 2, 5, 2):
        shutil.rmtree(copy / f"run/checkpoints/{later}")
    return copy


@pytest.mark.parametrize("step", [pytest.param(0, marks=pytest.mark.slow), 2])
def test_what_the_base_gives_again_is_not_saved_and_a_resume_has_the_same_bits(step, finished, tmp_path):
    folder, state, _ = finished
    assert not (folder / "run/checkpoints/0/state").exists()
    assert jax.tree.leaves(state.algorithm.reference)
    assert not any("reference" in name for name in make.by_plain_orbax(folder / "run/checkpoints/2/state"))
    copy = stopped_at(step, folder, tmp_path)
    assert_same_bits(train(copy)[0], state)
    assert checkpoints.read_metadata(copy / "run", 4)["omitted"]


def test_a_reference_that_has_moved_is_saved(finished):
    before, record = (checkpoints.load_record(finished[0] / "run", step) for step in (2, 4))
    moved, *others = record.omitted
    record.leaves[moved]["sums"][0] ^= 1
    assert omissions.omitted_leaves(record, before, omissions.LARGE) == others


@pytest.mark.slow
def test_another_base_is_named_and_is_no_damage(finished, tmp_path):
    copy = stopped_at(2, finished[0], tmp_path)
    path = copy / "base/model.safetensors"
    path.write_bytes(path.read_bytes()[:-1] + b"\x01")
    with pytest.raises(ValueError, match="base must have the weights that the run began from"):
        train(copy)
    assert checkpoints.steps(copy / "run") == [0, 2]


@pytest.mark.parametrize("dtype", [None, "bfloat16", "float16"])
def test_an_export_needs_neither_the_data_nor_the_weights_of_the_base(dtype, finished, tmp_path):
    folder, state, row = finished
    base = shutil.copytree(folder / "base", tmp_path / "moved", ignore=shutil.ignore_patterns("*.safetensors"))
    figures = export.export(folder / "run", tmp_path / "out", base=base, data_dir=tmp_path / "none", dtype=dtype)
    assert figures.loss == row["eval/mean/loss"]
    assert "those that the run recorded" in (tmp_path / "out/README.md").read_text()
    dtype = jnp.dtype(dtype or "float32")
    assert json.loads((tmp_path / "out/config.json").read_text())["torch_dtype"] == dtype.name
    exported = safetensors.numpy.load_file(tmp_path / "out/model.safetensors")
    for name, mean in weights.as_named(jax.tree.map(lambda x: x.mean(0), state.params)).items():
        assert exported[name].dtype == dtype
        np.testing.assert_allclose(exported[name].astype(np.float32), mean, float(jnp.finfo(dtype).eps), atol=1e-7)


def test_a_large_model_is_evaluated_only_on_request(finished, tmp_path, monkeypatch, capsys):
    folder, _, row = finished
    monkeypatch.setattr(export, "ALWAYS_EVALUATED_SIZE", 0)
    export.main([str(folder / "run"), str(tmp_path / "a"), "--step=2"])
    assert "This model was not evaluated. --evaluate=yes" in capsys.readouterr().out
    assert math.isnan(export.export(folder / "run", tmp_path / "b", workers=1).loss)
    assert export.export(folder / "run", tmp_path / "c", evaluate=True).loss == pytest.approx(row["eval/mean/loss"])
    assert "recorded" not in capsys.readouterr().out
    with pytest.raises(ValueError, match="step 0 is only a record"):
        export.export(folder / "run", tmp_path / "d", step=0)


@pytest.mark.slow
def test_a_run_keeps_its_commit_when_the_publisher_moves_on(hub, finished, tmp_path):
    base = shutil.copytree(finished[0] / "base", tmp_path / "base")
    inputs.write_chats(tmp_path / "chat.jsonl")
    commit = hub.publish("me/base", base)
    state, rows = train(tmp_path, "me/base", lora=2)
    (base / "config.json").write_text(json.dumps(inputs.MODEL | {"rope_theta": 7}))
    hub.publish("me/base", base)

    shutil.rmtree(tmp_path / "run/checkpoints/4")
    repository._resolved.clear()
    hub.requests.clear()
    assert_same_bits(train(tmp_path, "me/base", lora=2)[0], state)
    assert hub.requests == []

    shutil.rmtree(constants.HF_HUB_CACHE)  # another machine
    repository._resolved.clear()
    export.export(tmp_path / "run", tmp_path / "adapter", evaluate=False)
    assert json.loads((tmp_path / "adapter/adapter_config.json").read_text())["revision"] == commit
    assert not any("safetensors" in request for request in hub.requests)
    assert export.export(tmp_path / "run", tmp_path / "out", merge=True).loss == pytest.approx(
        rows[-1]["eval/mean/loss"]
    )


AS_IF_LARGE = """
import sys
from crossover_jax.trainer.checkpoints import omissions
from crossover_jax.trainer.cli import train
omissions.LARGE = 0
train.main(sys.argv[1:])
"""


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
def test_two_sharded_processes_share_a_commit_and_make_their_reference_again(hub, tmp_path):
    inputs.write_model(tmp_path / "base")
    inputs.write_chats(tmp_path / "chat.jsonl")
    commit = hub.publish("me/base", tmp_path / "base")
    keys = "num_workers=2 inner.fsdp=2 steps=2 checkpoint.every=1 dataset.sequence=64 crossover.wire=int8 eval_every=9"
    words = ["--model=me/base", f"--data={tmp_path}/chat.jsonl", f"--workdir={tmp_path}/run"]
    words += [f"--config.{key}" for key in keys.split()]

    def last_record():
        port = job.free_port()
        with ProcessGroup() as group:
            for i in range(2):
                flags = [word for word in job.command(words, port, 2, i) if word.startswith("--")]
                group.start([sys.executable, "-c", AS_IF_LARGE, *flags], env=job.environment(2))
            assert [process.wait(900) for process in group.processes] == [0, 0]
        return checkpoints.load_record(tmp_path / "run", 2)

    whole = last_record()
    assert whole.config["model.revision"] == commit
    assert whole.omitted
    shutil.rmtree(tmp_path / "run/checkpoints/2")
    hub.requests.clear()
    assert last_record().leaves == whole.leaves
    assert hub.requests == []


# The older spelling cannot scale the sliding layers, as this one does.
IN_BOTH_SPELLINGS = [name for name in tiny.CONFIGS if name != "gemma3_respelled"]


@pytest.mark.parametrize("name", IN_BOTH_SPELLINGS)
def test_each_spelling_of_an_exports_rope_is_enough(name, tmp_path):
    source = pretrained.open_model(str(tiny.write(name, tmp_path / "m")))
    saving.write_model(tmp_path, source, source.stored, "", has_chats=True)
    for unknown in (["rope_parameters"], ["rope_theta", "rope_scaling", "rope_local_base_freq"]):
        assert pretrained.open_model(str(tmp_path), ignore=unknown).architecture == source.architecture


def oracles():
    """The Pythons with peft and transformers 5, and if there is one with transformers 4."""
    if not os.environ.get("CROSSOVER_JAX_ORACLE"):
        skip_or_fail_in_ci(
            "$CROSSOVER_JAX_ORACLE names no Python with transformers and peft: `make test-all` sets one up"
        )
    return [os.environ[name] for name in ("CROSSOVER_JAX_ORACLE", "CROSSOVER_JAX_ORACLE_4") if os.environ.get(name)]


@pytest.mark.slow
def test_transformers_finds_the_loss_of_the_original_in_an_export_of_each_family(tmp_path, monkeypatch):
    jobs = {}
    for name in IN_BOTH_SPELLINGS:
        source = pretrained.open_model(str(tiny.write(name, tmp_path / name / "original")))
        saving.write_model(tmp_path / name, source, source.stored, "", has_chats=True)
        jobs[name] = tiny.unpack_batch(tiny.make_packed_batch()) | {"folder": tmp_path / name}
    stored = tiny.load_results(tiny.EXPECTED)
    for python in oracles():
        monkeypatch.setenv("CROSSOVER_JAX_ORACLE", python)
        losses = {name: float(results["loss"]) for name, results in tiny.ask_oracle(jobs, tmp_path).items()}
        assert losses == pytest.approx({name: float(stored[name]["loss"]) for name in jobs}, abs=1e-5), python


CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
RUN_CARDS = """
import json, os, sys

answers = []
for folder, code in json.load(sys.stdin):
    os.chdir(folder)
    exec(code)
    answers.append(tokenizer.decode(ids[0, prompt["input_ids"].shape[1] :]))
print(json.dumps(answers))
"""


@pytest.mark.slow
def test_the_cards_code_gives_the_trained_answer_and_stops(tmp_path, capsys):
    """As in Qwen's base models, the template ends turns with a token that no config of the base names."""
    pythons = oracles()
    fields = tiny.COMMON | tiny.CONFIGS["qwen3"] | {"vocab_size": 268, "eos_token_id": None, "attention_dropout": 0.0}
    base = tokenizer_cases.write("qwen", tmp_path / "base")
    (base / "config.json").write_text(json.dumps(fields))
    (base / "chat_template.jinja").write_text(CHATML)
    safetensors.numpy.save_file(
        tiny.make_random_tensors(tiny.list_tensor_shapes(fields)), base / "model.safetensors", {"format": "pt"}
    )
    chat = {"messages": [{"role": "user", "content": "What is gossip?"}, {"role": "assistant", "content": "Yes"}]}
    (tmp_path / "chat.jsonl").write_text(f"{json.dumps(chat)}\n" * 8)
    config = trainer.load_config(
        model=base, data=tmp_path / "chat.jsonl", eval_data=tmp_path / "chat.jsonl", lora=4, steps=60, batch_size=1
    )
    config.update({"eval_every": 1000.0, "dataset": {"sequence": 64}, "schedule": {"learning_rate": 0.02}})
    trainer.train(config, tmp_path / "run", devices=jax.devices()[:1])

    cards = []
    for name, options in {
        "adapter": {},
        "merged": {"merge": True},
        "half": {"merge": True, "dtype": "bfloat16"},
    }.items():
        export.export(tmp_path / "run", tmp_path / name, evaluate=False, **options)
        code = re.search(r"```python\n(.*?)```", (tmp_path / name / "README.md").read_text(), re.DOTALL)[1]
        cards.append((str(tmp_path / name), code))
    for python in pythons:
        done = subprocess.run([python, "-c", RUN_CARDS], input=json.dumps(cards), capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout.splitlines()[-1]) == ["Yes<|im_end|>"] * 3
    capsys.readouterr()
    generate.main([str(tmp_path / "run"), "--prompt=What is gossip?"])
    assert capsys.readouterr().out == "Yes\n"
