"""New overlapped runs send to all other workers, except on TPUs. A stored run keeps its peers until told otherwise."""

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.migrations.configs import migrate_whole_config
from crossover_jax.trainer.checkpoints.resume import Resume, check_config
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.files.record import parse_record
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.stored import NEW_RUN, read_stored_settings
from tests.trainer import line
from tests.trainer.settings.resolving import parse_command, resolve_for_hosts, settle

OVERLAP, DURING = "--algorithm=crossover_overlap", "--config.crossover.during=True"


@pytest.mark.parametrize(
    ("before", "now", "allowed", "expected"),
    [
        (OVERLAP, OVERLAP, [], False),
        (OVERLAP, OVERLAP, ["crossover_overlap.all_pairs"], True),
        (DURING, DURING, [], False),
        (DURING, DURING, ["crossover.all_pairs"], True),
        ("--algorithm=allreduce", OVERLAP, ["algorithm"], True),
        ("--algorithm=crossover", DURING, ["crossover.during"], True),
    ],
)
def test_a_run_of_version_0_9_resumes(before, now, allowed, expected):
    stored = {
        key: value for key, value in as_json(resolve_for_hosts(parse_command(before))).items() if "all_pairs" not in key
    }
    stored = migrate_whole_config(stored)
    recorded = read_stored_settings(parse_record({"config": stored, "provenance": {}}), may_change=allowed)
    config = resolve_for_hosts(parse_command(now), recorded=recorded)
    assert config[config.algorithm].all_pairs is expected
    check_config(stored, as_json(config), Resume(allow=allowed))


def settle_on(platform, *flags, recorded=NEW_RUN):
    config = parse_command(f"--task={line.__file__}:make_task", "--num_workers=16", "--batch_size=32", *flags)
    return settle(config, Cluster(Target(platform), platform, 16, 1, None), None, recorded).config


@pytest.mark.parametrize("flags", [[], [OVERLAP], [DURING]])
@pytest.mark.parametrize(("first", "second"), [("tpu", "gpu"), ("gpu", "tpu")])
def test_a_run_resumes_on_another_platform_with_the_peers_that_it_had(first, second, flags):
    stored = as_json(settle_on(first, *flags))
    record = {"config": stored, "provenance": {}, "given_values": {}}
    config = settle_on(second, *flags, recorded=read_stored_settings(parse_record(record)))
    assert config[config.algorithm].all_pairs is stored[f"{config.algorithm}.all_pairs"] is (first == "gpu")
    check_config(stored, as_json(config), Resume())


def test_tpus_take_all_pairs_if_asked():
    assert settle_on("tpu", OVERLAP, "--config.crossover_overlap.all_pairs=True").crossover_overlap.all_pairs


def test_blocking_gossip_keeps_its_small_pool():
    params = {"w": np.ones(4096, np.float32)}
    algorithm = make_algorithm(settle_on("gpu", "--algorithm=crossover"), optax.sgd(0.1), params)
    mesh = cj.make_mesh(16, devices=jax.devices()[:16])
    step = cj.per_worker(lambda x: algorithm.update(x, algorithm.init(x), x, 0)[0], mesh)
    assert step.lower(cj.copies(params, mesh)).as_text().count("collective_permute") == 8  # and not 15, for all others
