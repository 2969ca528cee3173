"""Two islands of two hosts each: four processes on real sockets, with a known sum."""

import json
import pathlib
import subprocess
import sys

import numpy as np
import pytest

from crossover_jax.islands.outer import updates
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.islands import island_of_hosts, outer_island_of_hosts
from tests.islands.island_of_hosts import DEVICES, NEWER, STEPS, ramp

# Processes that talk over sockets: run by `make test-tools`.
pytestmark = pytest.mark.tools

HOSTS = 2
ROOT = pathlib.Path(__file__).parents[2]


@pytest.mark.parametrize("wire", ["", "int8"])
def test_hosts_exchange_each_their_rows_and_hold_the_same_model(tmp_path, wire):
    environment = job.environment(DEVICES) | {"PYTHONPATH": str(ROOT)}
    started = []
    with ProcessGroup() as group:
        for name in "ab":
            port = job.free_port()
            for index in range(HOSTS):
                arguments = [str(x) for x in (port, HOSTS, index, name, tmp_path, wire)]
                group.start([sys.executable, island_of_hosts.__file__, *arguments], env=environment)
                started.append((name, index))
        assert group.wait(grace=0, timeout=600)
    assert group.first_failures == {}
    found = {who: json.loads((tmp_path / f"{who[0]}{who[1]}.json").read_text()) for who in started}
    for name in "ab":
        first, second = found[name, 0], found[name, 1]
        for key in ("life", "start", "end", "places"):
            assert first[key] == second[key], (name, key)
        assert first["places"] == [["d"], []]
        for host in (first, second):
            for last in map(np.array, host["last"].values()):  # b was stale, and each of its hosts has a's state
                np.testing.assert_array_equal(last, NEWER * ramp(last.shape))
            assert host["status"]["exchanged"] > 20
            assert not host["status"]["errors"]
    assert len(found["b", 0]["away"]) == 1
    assert found["b", 0]["away"] == found["b", 1]["away"]
    assert found["b", 0]["status"]["origin"].startswith("a, at its step")
    for key in ("sharded", "replicated"):
        a, b = (np.array(found[name, 0]["end"][key]) for name in "ab")
        begun = sum(np.array(found[name, 0]["start"][key]) for name in "ab")
        np.testing.assert_allclose(a + b, begun + (1.0 - 2.0) * (STEPS // 2) * ramp(a.shape), atol=2e-3)
        assert np.abs(a - b).max() < (2.0 if wire else 0.1)  # two of int8's 127 steps; 360 without exchanges


@pytest.mark.parametrize("late", ["", "a", "b"], ids=["together", "two hosts join one", "one joins two"])
def test_islands_with_other_numbers_of_hosts_take_outer_steps_together(tmp_path, late):
    environment = job.environment(DEVICES) | {"PYTHONPATH": str(ROOT)}
    port = job.free_port()
    with ProcessGroup() as group:
        for arguments in (HOSTS, 0, "a"), (HOSTS, 1, "a"), (1, 0, "b"):
            words = map(str, (port, *arguments, tmp_path, late))
            group.start([sys.executable, outer_island_of_hosts.__file__, *words], env=environment)
        assert group.wait(grace=0, timeout=600)
    assert group.first_failures == {}
    first, second, other = (json.loads((tmp_path / f"{who}.json").read_text()) for who in ("a0", "a1", "b0"))
    assert first["own"] == second["own"]
    assert first["slow"] == second["slow"]
    assert first["mean"] == second["mean"] == other["mean"]
    assert first["places"] == second["places"] == [["d"], []]
    for name, found in {"a": first, "b": other}.items():
        counts = found["status"]["counts"]
        assert not counts.keys() & {updates.DEVIATING, updates.DAMAGED}
        assert counts[updates.FETCHED] >= 8 if name == late else updates.FETCHED not in counts
        if name == late:
            begun = np.array(found["first"])
            np.testing.assert_allclose(np.mean(begun / ramp(begun.shape)), {"a": 3, "b": 1}[name], rtol=0.3)
        assert found["status"]["exchanged"] > 0.7 * found["status"]["due"] > 30
        for values in map(
            np.array, [*found["own"].values(), *found["slow"].values()]
        ):  # alone, they would be at 1 and at 3
            assert abs(np.mean(values / ramp(values.shape)) - 2) < 0.65


@pytest.mark.parametrize("algorithm", ["crossover", "diloco"])
def test_the_application_trains_islands_of_two_processes_each(tmp_path, algorithm):
    text = tmp_path / "text.txt"
    text.write_bytes(np.random.default_rng(0).integers(97, 123, 200_000, np.uint8).tobytes())
    done = subprocess.run(
        [
            *[sys.executable, "-m", "crossover_jax", "launch"],
            *["--islands=2", f"--processes={HOSTS}", f"--devices-per-process={DEVICES}"],
            *["--", f"--workdir={tmp_path}", "--config=lm", "--config.batch_size=16"],
            *["--config.steps=30", "--config.log_every=5", "--config.checkpoint.every=10"],
            *["--pace_ms=300", f"--algorithm={algorithm}"],
            *[f"--config.dataset.data_dir={text}", "--config.dataset.eval_split=validation[0%:5%]"],
            "--config.model.options={'num_layers': 1, 'width': 16, 'num_heads': 2, 'mlp_width': 16}",
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    for name in "ab":
        rows = [json.loads(line) for line in (tmp_path / name / "metrics.jsonl").read_text().splitlines()]
        assert rows[-1]["clock"] >= 30 * 16
        assert rows[-1]["bits_per_byte"] < np.log2(256)
        assert rows[-1]["participation"] > 0
        assert len(rows) == len({row["step"] for row in rows})  # only the first host writes
        assert any(path.name.isdigit() for path in (tmp_path / name / "checkpoints").iterdir())


ALONG_A_RING = """
import sys, jax, numpy as np
from crossover_jax.islands.transfer.hosts import Hosts
process = int(sys.argv[2])
jax.distributed.initialize(f"127.0.0.1:{sys.argv[1]}", 3, process, cluster_detection_method="deactivate")
mesh = jax.sharding.Mesh(np.array(jax.devices())[[0, 2, 1]], "d")
hosts = Hosts(jax.device_put(np.zeros(3), jax.NamedSharding(mesh, jax.P("d"))))
assert hosts.gather(str(process)) == ["0", "2", "1"]
assert hosts.own == [hosts.index] == [[0, 2, 1].index(process)]
"""


def test_hosts_of_the_same_number_have_the_same_rows_in_any_order_of_the_processes():
    environment = job.environment(1) | {"PYTHONPATH": str(ROOT)}
    port = job.free_port()
    with ProcessGroup() as group:
        for process in range(3):
            group.start([sys.executable, "-c", ALONG_A_RING, str(port), str(process)], env=environment)
        assert group.wait(grace=0, timeout=600)
    assert group.first_failures == {}
