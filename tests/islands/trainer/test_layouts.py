"""Islands of one device, of four under FSDP and of two hosts keep the same bits of φ, and fetch none of them."""

import json

import pytest

from crossover_jax import islands
from crossover_jax.islands.outer import updates
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.launch.job import Job
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.finetuning.language import tiny

pytestmark = pytest.mark.slow
LAYOUTS = {"a": (1, 1, 1), "b": (1, 4, 4), "c": (2, 1, 2)}  # hosts, devices of each, and `inner.fsdp`
KEYS = {
    "num_workers": 3,
    "batch_size": 12,
    "steps": 40,
    "eval_every": 1000,
    "dataset.sequence": 32,
    "dataset.held_out": 0.1,
    "diloco.every": 7,
    "diloco.learning_rate": 0.7,
    "diloco.momentum": 0.9,
}


@pytest.mark.parametrize("flags", [[], ["--lora=3"]], ids=["all weights", "LoRA"])
def test_unlike_layouts_train_together(flags, tmp_path):
    model, roster = tiny.write("llama", tmp_path / "model"), tmp_path / "roster"
    flags = [*flags, f"--model={model}", f"--roster={roster}", "--plain_text", "--algorithm=diloco"]
    flags += ["--pace_ms=500", *(f"--config.{key}={value}" for key, value in KEYS.items())]
    statuses = {}
    with ProcessGroup() as group:
        for name, (hosts, devices, fsdp) in LAYOUTS.items():
            # Sites with their own data keep pace. Otherwise the first island to have compiled its outer steps runs
            # ahead, and on a busy machine the others fall so far behind that they must fetch φ.
            data = tmp_path / f"{name}.jsonl"
            data.write_text("".join(json.dumps({"text": f"{name}: twice {n} is {2 * n}."}) + "\n" for n in range(400)))
            own = [f"--name={name}", f"--data={data}", f"--workdir={tmp_path / name}", f"--config.inner.fsdp={fsdp}"]
            Job([*flags, *own], hosts, devices, subcommand="island").start(group)
        while not group.wait(grace=0, timeout=1):
            seen = islands.look(islands.directory(roster), tls=None) if roster.exists() else {}
            statuses |= {name: status for name, status in seen.items() if "error" not in status}
    assert group.first_failures == {}
    records = [checkpoints.read_metadata(tmp_path / x, checkpoints.steps(tmp_path / x)[-1]) for x in LAYOUTS]
    assert len({(record["outer_state"]["checksum"], record["outer_state"]["versions"]) for record in records}) == 1
    assert all(samples > 40 for samples in records[0]["outer_state"]["work"].values())
    for name in LAYOUTS:
        assert statuses[name]["exchanged"] > 2 * KEYS["diloco.every"]
        assert not statuses[name]["counts"].keys() & {updates.FETCHED, updates.DEVIATING, updates.DAMAGED}
    first_host, second_host = ((tmp_path / f"c/logs/process-{host}.log").read_text() for host in range(2))
    assert "the model holds" in first_host
    assert "the model holds" not in second_host  # only the first host can count that
