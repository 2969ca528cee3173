"""New runs take peers by their number of workers. Stored runs go on as they began."""

import pytest

from crossover_jax.trainer.checkpoints.resume import Resume, check_config
from crossover_jax.trainer.files.record import parse_record
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.stored import read_stored_settings
from tests.trainer.settings.resolving import parse_command, resolve_for_hosts

PEERS = "crossover_overlap.peers"
OVERLAP = "--config=lm --algorithm=crossover_overlap"


def resume(command, stored, **options):
    recorded = read_stored_settings(parse_record({"config": stored, "provenance": {}}), **options)
    return as_json(resolve_for_hosts(parse_command(*command.split()), recorded=recorded))


@pytest.mark.parametrize(("num_workers", "peers", "resized"), [(8, 1, 16), (16, 3, 8)])
def test_peers_follow_the_workers_of_a_new_run_and_stay_on_a_resize(num_workers, peers, resized):
    pure = f"{OVERLAP} --config.mean_rank=0"
    words = f"{pure} --num_workers={num_workers}".split()
    new = as_json(resolve_for_hosts(parse_command(*words)))
    assert new[PEERS] == peers
    assert resume(f"{pure} --num_workers={resized}", new, resizes=True)[PEERS] == peers
    assert resolve_for_hosts(parse_command(*words, "--peers=3"))[PEERS] == 3


def test_a_run_takes_and_drops_both_with_its_algorithm():
    exact = "--config=lm --algorithm=allreduce"
    first = as_json(resolve_for_hosts(parse_command(*exact.split())))
    second = resume(OVERLAP, first, may_change=["algorithm"])
    assert (second["optimizer"], second[PEERS]) == ("gossip_adamw", 1)
    assert resume(exact, second, may_change=["algorithm"]) == first
    check_config(first, second, Resume(allow=["algorithm"]))
    check_config(second, first, Resume(allow=["algorithm"]))
