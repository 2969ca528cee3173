"""Islands of version 0.7 gossip with today's; with outer steps, both are told to upgrade. Stored members resume."""

import pathlib
import subprocess
import sys

import numpy as np
import pytest

from crossover_jax.trainer.launch import job
from tests.released import members, sources
from tests.released.archives import unpack_archive

ROOT = pathlib.Path(__file__).parents[2]
ISLAND = """
import sys, time, numpy as np, crossover_jax as cj
from crossover_jax import islands
name, roster, algorithm = sys.argv[1:]
keys = {"algorithm": islands.Diloco()} if algorithm == "diloco" else {"cut": cj.whole()}
params = np.zeros(8, np.float32)
island = islands.Island(islands.directory(roster), name, like=params, tls=None, **keys)
params = island.join(params, found=name == "founder")
print("joined", flush=True)
while not all(count > 20 for count in island.counts.values()) or len(island.counts) < 2:
    params = island.exchange(params + np.float32(name == "founder"), params)
    time.sleep(0.05)
params = island.finish(params).params
print(island.status()["exchanged"] > 0, params.tobytes().hex())
island.leave()
"""


@pytest.mark.parametrize("version", ["0.8", "0.9", "0.10", "0.11", "0.12"])
def test_a_member_resumes_with_the_outer_state_that_it_saved(version, tmp_path):
    unpack_archive(members.HERE / f"{version}-member.tar.xz", tmp_path)
    saved = dict(np.load(tmp_path / "saved.npz"))
    assert np.abs(saved["momentum"]).min() > 0
    assert (saved["slow"] != saved["params"]).any()

    member, _ = members.started(tmp_path, saved["params"], members.SAVED_STEP)
    try:
        outer_state = member.island.outer_state()
        assert member.run_step == saved["run_step"] > 0
        np.testing.assert_array_equal(outer_state.slow, saved["slow"])
        np.testing.assert_array_equal(outer_state.momentum, saved["momentum"])
    finally:
        member.leave()


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["crossover", "diloco"])
@pytest.mark.parametrize("founder_is_old", [True, False])
def test_islands_of_two_versions_meet(founder_is_old, algorithm, tmp_path, tmp_path_factory):
    old_source = sources.unpacked("0.7", tmp_path_factory)

    def start(name, is_old):
        environment = job.environment(1) | {"PYTHONPATH": str(old_source if is_old else ROOT)}
        words = [sys.executable, "-c", ISLAND, name, str(tmp_path / "roster"), algorithm]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        return subprocess.Popen(words, env=environment, cwd=tmp_path, **pipes)

    with start("founder", founder_is_old) as founder:
        try:
            assert founder.stdout.readline() == "joined\n"
            output, errors = start("newcomer", not founder_is_old).communicate(timeout=300)
            if algorithm == "diloco":
                assert "Mismatch" in errors
                assert "upgrade all islands" in errors
            else:
                assert output.startswith("joined\nTrue "), errors
                assert founder.communicate(timeout=300)[0] == output.removeprefix("joined\n")
        finally:
            founder.kill()
