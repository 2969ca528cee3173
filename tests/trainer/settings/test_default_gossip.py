"""A new run in several processes takes the advised gossip, unless somebody has chosen; a stored run keeps its own."""

import pytest

from crossover_jax.trainer import load_config
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings import gossip
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.stored import NEW_RUN, StoredSettings
from tests.trainer.settings.resolving import ROOT, parse_command, settle

OVERLAPPED = {"algorithm": "crossover_overlap", "crossover_overlap.wire": "int8", "crossover_overlap.all_pairs": True}
OVERLAPPED |= {"overlap": True}
BLOCKING = {"algorithm": "crossover_overlap", "crossover_overlap.wire": "int8", "overlap": False}
CORRECTED = {"optimizer": "gossip_adamw"}


def settled(flags, hosts=4, recorded=NEW_RUN, platform="cpu", devices=2):
    cluster = Cluster(Target(platform), platform, hosts, devices, None)
    return settle(parse_command(*flags.split()), cluster, None, recorded).config


def stored(config):
    return StoredSettings(as_json(config), given_values(config))


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--config=lm", OVERLAPPED | CORRECTED | {"crossover_overlap.peers": 1, "mean_rank": 4}),
        ("--config=lm --num_workers=16", OVERLAPPED | {"crossover_overlap.peers": 1, "mean_rank": 8}),
        (
            "--config=lm --num_workers=16 --config.mean_rank=0",
            {"crossover_overlap.peers": 3} | OVERLAPPED,
        ),
        ("--config=lm --optimizer=adamw", OVERLAPPED | CORRECTED),
        ("--config=lm --config.adamw.plain=True", OVERLAPPED | {"optimizer": "adamw"}),
        ("--model=mlp --config.sgd.nesterov=True", OVERLAPPED),
        ("--model=mlp --momentum=0", OVERLAPPED),
        (
            "--model=mlp --optimizer=gossip_adamw --num_workers=16 --config.dataset.partition=by_label",
            OVERLAPPED | {"crossover_overlap.peers": 1, "mean_rank": 8},
        ),
        ("--model=mlp --optimizer=lion", OVERLAPPED),
        ("--config=lm --config.overlap=False", BLOCKING | CORRECTED | {"crossover_overlap.peers": 1, "mean_rank": 4}),
        ("--model=mlp --config.overlap=True", OVERLAPPED),
        ("--model=mlp", BLOCKING | {"crossover_overlap.peers": 1}),
        ("--model=mlp --optimizer=lars --num_workers=16", BLOCKING | {"crossover_overlap.peers": 1, "mean_rank": 8}),
        ("--model=mlp --optimizer=optax:sgd --config.optimizer_options.momentum=0.9", BLOCKING),
        ("--config=lm --num_workers=256 --batch_size=256", BLOCKING | CORRECTED),
    ],
)
def test_a_new_run_takes_the_advice_and_keeps_it_in_one_process(flags, expected, capsys):
    config = settled(flags)
    assert {key: as_json(config)[key] for key in expected} == expected
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "--link=auto" in line)
    assert f"--algorithm={expected['algorithm']}" in line
    assert as_json(settled(flags, hosts=1, devices=8, recorded=stored(config))) == as_json(config)


@pytest.mark.parametrize(
    "flags",
    [
        "--config=lm --segments=4",
        "--config=lm --config.crossover.wire=int8",
        "--config=lm --peers=1",
        "--config=lm --algorithm=crossover",
        "--model=mlp --num_workers=1",
        "--config=cifar10_resnet",
        f"--config={ROOT}/experiments/configs/imagenet_resnet50_crossover.py --model=resnet8",
    ],
)
def test_a_run_with_a_choice_or_one_worker_is_that_of_one_process(flags):
    assert as_json(settled(flags)) == as_json(settled(flags, hosts=1, devices=8))


def test_a_stored_run_of_one_process_keeps_its_algorithm_in_several():
    config = settled("--config=lm", hosts=1, devices=8)
    assert config.algorithm == "crossover"
    assert as_json(settled("--config=lm", recorded=stored(config))) == as_json(config)


def test_a_stored_run_of_0_11_keeps_its_three_peers_and_takes_no_exact_mean():
    flags = "--config=lm --num_workers=16"
    old = as_json(settled(flags)) | {"crossover_overlap.peers": 3, "mean_rank": None}
    assert as_json(settled(flags, recorded=StoredSettings(old, {"num_workers": 16}))) == old


def test_a_stored_run_of_0_12_keeps_its_blocking_multi_gossip():
    old = as_json(settled("--model=mlp --algorithm=multi_gossip --config.multi_gossip.rounds=1"))
    assert as_json(settled("--model=mlp", recorded=StoredSettings(old, {"model.name": "mlp"}))) == old


@pytest.mark.parametrize("flags", ["--config=lm", "--config=lm --algorithm=crossover_overlap"])
def test_a_resumed_run_turns_overlap_off_and_changes_nothing_else(flags):
    first = settled(flags)
    recorded = stored(first)._replace(may_change={"overlap"})
    second = settled(f"{flags} --config.overlap=False", recorded=recorded)
    assert as_json(second) == as_json(first) | {"overlap": False}
    assert as_json(settled(flags, recorded=stored(second))) == as_json(second)


def test_workers_that_share_an_accelerator_block():
    assert not settled("--model=mlp --momentum=0 --num_workers=16", platform="gpu").overlap


def test_gossip_blocks_where_only_that_fits_in_memory(capsys):
    def settled_with(pool_bytes, **keys):
        config = load_config("decoder_1b", **{"inner.fsdp": 2, "batch_size": 8, "eval_batch_size": 8} | keys)
        cluster = Cluster(Target("cpu"), "cpu", 4, 2, pool_bytes)
        config, task, _ = settle(config, cluster, None)
        return config, task, cluster

    config, task, cluster = settled_with(2**40)
    assert (config.algorithm, config.overlap) == ("crossover_overlap", True)
    pool_bytes = next(
        n * 2**30 for n in range(40, 0, -1) if not gossip.has_room(config, task, cluster._replace(pool_bytes=n * 2**30))
    )
    config, task, cluster = settled_with(pool_bytes)
    assert (config.algorithm, config.overlap) == ("crossover_overlap", False)
    assert gossip.has_room(config, task, cluster)
    assert "may not fit in memory" in capsys.readouterr().out
