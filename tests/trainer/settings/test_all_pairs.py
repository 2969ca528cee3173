"""New overlapped runs send to all other workers. A run of version 0.9 keeps its peers until the user says otherwise."""

import pytest

from crossover_jax.trainer.checkpoints.resume import Resume, check_config
from crossover_jax.trainer.files.record import parse_record
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.stored import read_stored_settings
from tests.trainer.settings.resolving import parse_command, resolve_for_hosts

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
    recorded = read_stored_settings(parse_record({"config": stored, "provenance": {}}), may_change=allowed)
    config = resolve_for_hosts(parse_command(now), recorded=recorded)
    assert config[config.algorithm].all_pairs is expected
    check_config(stored, as_json(config), Resume(allow=allowed))
