"""Configs and command lines of earlier versions mean what they meant. The expected values are read from that code."""

import copy
import pickle

import ml_collections
import optax
import pytest

from crossover_jax.trainer import data
from crossover_jax.trainer.cli import flags
from crossover_jax.trainer.configs import default, fashion_mnist, imagenet
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.settings.checks import check_settings, flat_settings, upgrade_config

pytestmark = pytest.mark.filterwarnings("ignore:the load_module")  # ml_collections reads configs by it
OLD_KEY = "is a key of version 0.1"

# Keys of version 0.1 -> what differs from the shipped config `fashion_mnist`.
CASES = [
    (
        {"algorithm.rounds": 3, "algorithm.wire": "int8", "algorithm.in_flight": 2, "algorithm.seed": 5},
        {"crossover.rounds": 3, "crossover.wire": "int8", "crossover.in_flight": 2, "crossover.seed": 5},
    ),
    (
        {"algorithm.during": True, "algorithm.pool": "balanced", "algorithm.pool_size": 4},
        {"crossover.during": True, "crossover.pool": "balanced", "crossover.pool_size": 4},
    ),
    (
        {"algorithm.local_steps": 2, "algorithm.momentum_rounds": 2, "algorithm.renew": 0},
        {"crossover.local_steps": 2, "crossover.momentum_rounds": 2},
    ),
    ({"algorithm.renew": 8, "algorithm.wire": "float32"}, {"crossover.renew_every": 8}),
    ({"algorithm.segments": 12}, {"crossover.segments": 12, "crossover.pool_size": 7}),
    ({"algorithm.cut": "rows"}, {"crossover.cut": "rows", "crossover.segments": 8, "crossover.pool_size": 4}),
    ({"algorithm.peers": 2, "algorithm.rounds": 3, "algorithm.name": "sgp"}, {"algorithm": "sgp", "sgp.peers": 2}),
    (
        {"algorithm.local_steps": 4, "algorithm.name": "local_sgd"},
        {"algorithm": "local_sgd", "local_sgd.local_steps": 4},
    ),
    (
        {"algorithm.name": "crossover_phases", "algorithm.during": True},
        {"algorithm": "crossover_phases", "crossover_phases.during": True},
    ),
    ({"algorithm.name": "crossover_paper"}, {"algorithm": "crossover_paper", "crossover_paper.pool_size": 8}),
    (
        {"algorithm.name": "crossover_neither", "algorithm.pool_size": 16, "algorithm.segments": 4},
        {"algorithm": "crossover_paper", "crossover_paper.load_balanced": False, "crossover_paper.segments": 1},
    ),
    (
        {"optimizer.beta2": 0.99, "optimizer.momentum": 0.8, "optimizer.name": "adamw", "optimizer.nesterov": True},
        {"optimizer": "adamw", "adamw.b1": 0.8, "adamw.b2": 0.99, "adamw.nesterov": True},
    ),
    (
        {"optimizer.name": "lars", "optimizer.trust_coefficient": 0.01, "optimizer.average_norms": True},
        {"optimizer": "lars", "lars.coefficient": 0.01, "lars.average_norms": True},
    ),
    (
        {"optimizer.learning_rate": 0.5, "optimizer.weight_decay": 0.0, "optimizer.warmup": 0.2, "optimizer.end": 0.1},
        {"schedule.learning_rate": 0.5, "sgd.weight_decay": 0.0, "schedule.warmup": 0.2},
    ),
    (
        {"optimizer.power": 1.0, "optimizer.end": 0.1, "optimizer.decay": "polynomial", "optimizer.tail": 0.2},
        {"schedule.decay": "polynomial"}
        | {"schedule.polynomial.power": 1.0, "schedule.polynomial.end": 0.1, "schedule.polynomial.tail": 0.2},
    ),
    ({"steps": 0, "epochs": 2.0}, {"epochs": 2.0}),
    ({"steps": 5, "epochs": 0.0}, {"steps": 5}),
    ({"checkpoint.every": 0, "checkpoint.keep": 5, "on_nan": "rollback"}, {"checkpoint.every": None}),
]
cases = pytest.mark.parametrize(("old", "expected"), CASES, ids=[",".join(old) for old, _ in CASES])


def differences(config, shipped=fashion_mnist):
    check_settings(config)
    unchanged = flat_settings(shipped.get_config())
    assert flat_settings(config).keys() == unchanged.keys()
    return {key: value for key, value in flat_settings(config).items() if value != unchanged[key]}


def parsed(*words):
    flags.parse_flags(["train.py", *words])
    return flags.CONFIG.value


def assign(config, values):
    """As a config file does it: `config.algorithm.name = "sgp"`."""
    for key, value in values.items():
        group, _, name = key.rpartition(".")
        setattr(getattr(config, group) if group else config, name, value)
    return config


def from_scratch():
    """`fashion_mnist.py` of version 0.1."""
    algorithm = {"name": "crossover", "during": False, "local_steps": 1, "rounds": 1, "momentum_rounds": 0}
    algorithm |= {"wire": "float32", "renew": 0, "in_flight": 0, "peers": 1, "pool": "latin", "pool_size": 0}
    algorithm |= {"segments": 0, "cut": "size", "seed": 0}
    optimizer = {"name": "sgd", "learning_rate": 0.1, "momentum": 0.9, "beta2": 0.95, "nesterov": False}
    optimizer |= {"weight_decay": 5e-4, "warmup": 0.1, "decay": "cosine", "power": 2.2, "end": 0.0025, "tail": 0.0}
    optimizer |= {"trust_coefficient": 0.0025, "average_norms": False}
    dataset = {"name": "fashion_mnist", "data_dir": "data", "train_split": "train", "eval_split": "test"}
    return ml_collections.ConfigDict(
        {"seed": 0, "num_workers": 8, "simulate": "auto", "algorithm": algorithm, "optimizer": optimizer}
        | {"dataset": dataset | {"augment": False, "sequence": 256}, "inner": {"fsdp": 1, "tensor": 1}}
        | {"model": {"name": "resnet8", "options": {"width": 16, "stem_stride": 2, "norm": "batch"}}}
        | {"batch_size": 256, "label_smoothing": 0.0, "micro_batches": 1, "epochs": 10.0, "steps": 0, "log_every": 20}
        | {"eval_every": 1.0, "eval_batch_size": 1024, "checkpoint": {"every": 100, "keep": 2}}
        | {"on_nan": "stop", "max_rollbacks": 2}
    )


def test_the_cases_have_all_27_keys():
    keys = {key for key in flat_settings(from_scratch()) if key.startswith(("algorithm.", "optimizer."))}
    assert len(keys) == 27
    assert keys <= {key for old, _ in CASES for key in old}


@cases
def test_on_the_command_line(old, expected):
    if expected.get("crossover.during"):  # parsing also applies the defaults for new runs
        expected = expected | {"crossover.all_pairs": True}
    assert differences(parsed(*(f"--config.{key}={value}" for key, value in old.items()))) == expected


@cases
def test_in_a_config_written_from_scratch(old, expected):
    config = assign(from_scratch(), old).lock()
    before = config.to_dict()
    assert differences(upgrade_config(config)) == expected
    assert config.to_dict() == before


@cases
@pytest.mark.filterwarnings(f"ignore:.*{OLD_KEY}")
def test_in_a_changed_shipped_config(old, expected):
    assert differences(upgrade_config(assign(fashion_mnist.get_config(), old))) == expected
    config = fashion_mnist.get_config().lock()
    config.update_from_flattened_dict(old)  # as an arm of a study does it
    for again in (copy.deepcopy(config), config.copy_and_resolve_references(), pickle.loads(pickle.dumps(config))):
        assert differences(upgrade_config(again)) == expected


def test_an_old_key_warns_can_be_read_and_leaves_plain_values():
    config = imagenet.as_the_paper()
    assert (config.optimizer.name, config.optimizer.momentum, config.algorithm["wire"]) == ("lars", 0.96, "float32")
    with pytest.warns(DeprecationWarning, match=f"{OLD_KEY}: set `config.schedule.learning_rate`") as caught:
        config.optimizer.learning_rate *= 2
    assert caught[0].filename == __file__
    assert config.schedule.learning_rate == 18.0
    config.algorithm = config.algorithm
    assert type(config.to_dict()["algorithm"]) is type(copy.deepcopy(config.algorithm)) is str
    with pytest.raises(AttributeError, match=r"`config\.optimizer` is a name, here lars"):
        config.optimizer.momentun = 0.9


def test_a_file_and_its_command_line_may_both_be_old(tmp_path, capsys):
    path = tmp_path / "own.py"
    path.write_text(
        "from experiments.configs import fashion_mnist\n\ndef get_config():\n    config = fashion_mnist.get_config()\n"
        "    config.algorithm.peers = 2\n    config.checkpoint.every = 0\n    return config\n"
    )
    with pytest.warns(DeprecationWarning, match=OLD_KEY):
        config = parsed(f"--config={path}", "--config.algorithm.name", "sgp")
    assert differences(config) == {"algorithm": "sgp", "sgp.peers": 2, "checkpoint.every": None}
    assert "write --config.algorithm=sgp --config.checkpoint.every=None --config.sgp.peers=2" in capsys.readouterr().err


def test_another_optimizer_takes_over_the_values_of_a_shipped_config():
    config = parsed("--config=imagenet", "--config.optimizer.name=lars")
    assert differences(config, imagenet) == {"optimizer": "lars", "lars.weight_decay": 1e-4, "sgd.weight_decay": 5e-4}


def test_an_old_value_beside_a_choice_of_the_default_optimizer():
    config = parsed("--config=lm", "--config.steps=0", "--config.optimizer=sgd")
    assert config.adamw.to_dict() == default.get_config().adamw.to_dict()


def test_an_old_key_of_an_algorithm_that_came_later_is_refused():
    with pytest.raises(SystemExit, match=r"as in `config\.outer\.wire`, got `config\.algorithm\.wire`"):
        parsed("--config.algorithm=outer", "--config.algorithm.wire=int8")


@pytest.mark.parametrize(("split", "windows"), [("train", range(112)), ("train[50%:]", range(56, 112))])
def test_the_training_text_is_nine_tenths(split, windows, tmp_path):
    text = bytes(range(1, 251)) * 4
    (tmp_path / "text").write_bytes(text)
    config = upgrade_config(assign(from_scratch(), {"dataset.name": "text", "dataset.train_split": split}))
    found = data.load("text", config.dataset.train_split, data_dir=tmp_path / "text", sequence=8).source[0]
    assert [row.tobytes() for row in found] == [text[8 * i : 8 * i + 8] for i in windows]


def test_the_keys_that_may_change_on_resume():
    parsed("--allow_config_change=steps,optimizer.learning_rate,algorithm.renew")
    assert flags.ALLOW_CONFIG_CHANGE.value == ["steps", "schedule.learning_rate", "crossover.renew_every"]
    parsed("--allow_config_change=algorithm.name")
    assert {"algorithm", "sgp.peers"} <= set(flags.ALLOW_CONFIG_CHANGE.value)
    assert not {"optimizer", "sgd.momentum", "seed"} & set(flags.ALLOW_CONFIG_CHANGE.value)
    parsed("--allow_config_change=")


def test_a_config_gets_the_keys_that_came_after_it():
    config = ml_collections.ConfigDict(fashion_mnist.get_config().to_dict())
    del config.des_loc
    del config.crossover.stream
    assert differences(upgrade_config(config)) == {}


def test_a_config_of_today_is_left_alone():
    config = default.get_config()
    config.dataset.name = "text"
    config.crossover.segments = 12
    assert upgrade_config(config) is config
    assert (config.dataset.train_split, config.crossover.pool_size) == ("train", None)


def test_an_exchange_that_cannot_overlap_its_gradient_is_made_with_a_warning():
    config = parsed("--config.algorithm.during", "--config.algorithm.local_steps=2")
    with pytest.warns(UserWarning, match="compiles to a conditional"):
        make_algorithm(config, optax.sgd(0.1), params=None)
