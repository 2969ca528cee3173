"""Configs as YAML, TOML and JSON, and the flags that stand for keys. A command line of plain keys is the oracle."""

import json

import pytest
from PIL import Image

from crossover_jax.commands import training
from crossover_jax.trainer import train
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.sizes import fill_sizes
from tests.trainer.settings.resolving import parse_command as parsed
from tests.trainer.settings.resolving import resolve_for_hosts

pytestmark = pytest.mark.filterwarnings("ignore:the load_module")  # ml_collections reads configs by it

KEYS = ["steps=1e3", "simulate=no", "sgd.nesterov=True", "schedule.learning_rate=1e-4", "model.name=mlp"]
KEYS += ["model.options={'hidden': (32,)}", "checkpoint.every=None"]
YAML = """\
# a comment
steps: 1e3
simulate: no
sgd.nesterov: yes
schedule:
  learning_rate: 1e-4
model: {name: mlp, options: {hidden: [32]}}
checkpoint: {every: null}
"""
TOML = """\
steps = 1e3
simulate = "no"
sgd.nesterov = true
checkpoint.every = "None"
[schedule]
learning_rate = 1e-4
[model]
name = "mlp"
options.hidden = [32]
"""
NESTED = {"steps": 1000, "simulate": "no", "sgd": {"nesterov": True}, "schedule.learning_rate": 1e-4, "model": "mlp"}
JSON = json.dumps(NESTED | {"model.options.hidden": [32], "checkpoint": {"every": None}}, indent=1)


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
@pytest.mark.parametrize(("name", "text"), [("c.yaml", YAML), ("c.TOML", TOML), ("c.json", JSON)], ids="ytj")
def test_a_file_means_what_its_keys_mean_on_the_command_line(name, text, encoding, newline, tmp_path):
    (tmp_path / name).write_text(text, encoding, newline=newline)
    expected = as_json(parsed(*(f"--config.{key}" for key in KEYS)))
    assert as_json(parsed(f"--config={name}")) == expected
    assert read_command_line(training.TRAIN, [f"--config={name}"]).config_name == "c"


@pytest.mark.parametrize("words", [["--config=lm"], ["--config=imagenet"], ["--task=mine.py"], ["--data=a.jsonl"]])
@pytest.mark.finetuning
def test_a_run_s_own_config_gives_that_run_again(words, tmp_path):
    recorded = as_json(parsed(*words))
    (tmp_path / "config.json").write_text(json.dumps(recorded))
    assert as_json(parsed("--config=config.json")) == recorded


def test_the_command_line_comes_after_the_file_and_that_after_its_base(tmp_path):
    (tmp_path / "c.yml").write_text("base: lm\nepochs: 2\nseed: 1\ncrossover: {wire: int4}\n")
    config = resolve_for_hosts(parsed("--config=c.yml", "--config.seed=2", "--config.algorithm=allreduce"))
    assert (config.model.name, config.epochs, config.steps, config.seed) == ("decoder", 2, None, 2)
    assert config.crossover.wire is None


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("c.yaml", b"seed: 1\n\tsteps: 2", r"c.yaml, line 2, is not valid YAML"),
        ("c.yaml", b"seed: 1\nseed: 2", r"c.yaml, line 2, .*`seed` is set twice"),
        ("c.yaml", b"seed: 1\n# caf\xe9", r"c.yaml, line 2, must be UTF-8"),
        ("c.yaml", b"- seed", "must map keys to values"),
        ("c.yaml", b"seed: !!python/name:os.getcwd", "not valid YAML"),
        ("c.yaml", b"bach_size: 2", "batch_size"),
        ("c.yaml", b"batch_size: many", "batch_size"),
        ("c.yaml", b"base: LM", "`base` in c.yaml must be .*, got 'LM'. Did you mean 'lm'"),
        ("c.yaml", b"base: lm.py", "`base` in c.yaml must be .* Did you mean 'lm'"),
        ("c.yaml", b"base: c.yaml", "`base` in c.yaml must be a Python file"),
        ("c.yaml", b"base: [lm]", "`base` in c.yaml must be"),
        ("c.yaml", b"config: lm", "as in `base: lm`"),
        ("c.toml", b"seed = ", "not valid TOML"),
        ("c.json", b'{"seed": 1,\n}', "not valid JSON: .*line"),
        ("c.json", b'{"sgd.momentum": 0, "sgd": {"momentum": 1}}', "`sgd.momentum` twice"),
        ("c.json", None, "must be a file that can be read, got c.json"),
    ],
)
def test_a_mistake_in_a_file_is_one_line(name, content, message, tmp_path):
    if content is not None:
        (tmp_path / name).write_bytes(content)
    with pytest.raises(SystemExit, match=f"^error: .*{message}") as error:
        parsed(f"--config={name}")
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("words", "name", "rate"),
    [
        ("--task mine.py:make", "task", 4e-3),
        ("--model=llama --data=a.jsonl", "finetune", 2e-5),
        ("--model=llama --data=a.jsonl --lora=4", "finetune", 2e-4),
        ("--config=finetune --data=a.jsonl --lora=4", "finetune", 2e-4),
        ("--data=a.jsonl", "lm", 0.016),
        ("--data=photos", "images", None),
        ("--model=resnet --data=photos --eval-data=others", "images", None),
        ("--model=mlp", "fashion_mnist", 0.1),
    ],
)
@pytest.mark.finetuning
def test_a_model_and_data_choose_the_config_that_suits_them(words, name, rate, tmp_path):
    for kind in ("llama", "resnet"):
        (tmp_path / kind).mkdir()
        (tmp_path / kind / "config.json").write_text(json.dumps({"model_type": kind}))
    (tmp_path / "photos" / "cats").mkdir(parents=True)
    Image.new("RGB", (4, 4)).save(tmp_path / "photos" / "cats" / "A.JPG")
    (tmp_path / "photos" / "cats" / "A.txt").write_text("a caption")
    _, config, config_name = read_command_line(training.TRAIN, words.split())
    assert config_name == name
    assert rate is None or make_request(config).schedule.learning_rate == rate
    assert (config.dataset.name == "files") == ("--data" in words)


@pytest.mark.parametrize(
    ("words", "hosts", "devices", "expected"),
    [
        ([], 1, 1, (1, 8, 4, 2)),
        (["--config.num_workers=2"], 1, 1, (2, 16, 4, 2)),
        ([], 2, 16, (2, 32, 1, 64)),
        (["--config.inner.tensor=4", "--config.dataset.sequence=4096"], 2, 8, (2, 16, 4, 4)),
        (["--config.micro_batches=3"], 1, 2, (1, 12, 3, 4)),
    ],
)
@pytest.mark.finetuning
def test_sizes_that_are_left_open_fit_the_devices(words, hosts, devices, expected):
    config = fill_sizes(parsed("--config=finetune", *words), num_hosts=hosts, devices_per_host=devices)
    assert (config.num_workers, config.batch_size, config.micro_batches, config.eval_batch_size) == expected


@pytest.mark.finetuning
def test_a_run_is_refused_before_it_writes_into_its_own_data(tmp_path):
    with pytest.raises(ValueError, match=r"^`--workdir` must lie outside of the data in \., got"):
        train.train(parsed("--data=."), "below/run")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("name", "text"), [("c.yaml", ""), ("c.yml", "# seed: 1"), ("c.toml", ""), ("c.json", "{}")])
def test_a_file_without_keys_is_named(name, text, tmp_path, capsys):
    (tmp_path / name).write_text(text)
    parsed(f"--config={name}")
    assert f"WARNING: --config={name} sets no key" in capsys.readouterr().err
