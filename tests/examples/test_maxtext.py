"""Crossover-SGD inside the released MaxText, on real text. `make drill` installs MaxText, and runs these tests."""

import json
import os
import pathlib
import subprocess
import time

import pytest

from crossover_jax.trainer.launch.local import free_port
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.needs import find_trainer_python, in_pid_namespace

pytestmark = pytest.mark.tools

ROOT = pathlib.Path(__file__).parents[2]
SCRIPT = ROOT / "examples" / "trainers" / "maxtext_text.py"
SHORT = ["steps=200", "checkpoint_period=80", "dropout_rate=0.05"]
CHECKSUMS = """
import sys, zlib, jax, numpy as np, orbax.checkpoint as ocp

reader = ocp.PyTreeCheckpointer()
shapes = reader.metadata(sys.argv[1]).item_metadata.tree
as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(restore_type=np.ndarray), shapes)
for path, leaf in jax.tree.leaves_with_path(reader.restore(sys.argv[1], restore_args=as_numpy)):
    print(jax.tree_util.keystr(path, simple=True, separator="/"), zlib.crc32(leaf.tobytes()))
"""
# Runs MaxText up to where it compiles the step, and shows that step to `look`.
STEP = """
import inspect, json, os, textwrap
import maxtext_text, jax
from maxtext.layers import attention_op

from crossover_jax._jaxpr.reading import equations, named_axes
from crossover_jax.costs.compiled import traffic

def compiled(step, args):
    found = traffic(step.lower(*args).compile().as_text(), jax.tree.leaves(args)[0].sharding.mesh, "diloco")
    program = [x for x in equations(step.trace(*args).jaxpr) if "diloco" in named_axes(x)]
    return {
        "sent": {x.operation: x.bytes_per_worker for x in found if x.bytes_per_worker},
        "primitives": sorted({x.primitive.name for x in program} - {"axis_index"}),
        "parameters": sum(x.size for x in jax.tree.leaves(args[0].params)),
        "outside_workers": sum(x.size for x in jax.tree.leaves(args[0]) if "diloco" not in x.sharding.spec),
    }

def lowered_for_tpus(step, args):
    # MaxText chooses its kernel by the devices' platform.
    source = textwrap.dedent(inspect.getsource(attention_op.AttentionOp.apply_attention))
    exec(source.replace("self.mesh.devices[(0,) * self.mesh.devices.ndim].platform", "'tpu'"), vars(attention_op))
    attention_op.AttentionOp.apply_attention = attention_op.apply_attention
    text = step.trace(*args).lower(lowering_platforms=("tpu",)).as_text()
    return {name: text.count(name) for name in ("tpu_custom_call", "splash", "collective_permute")}

def report(step, args, *_, **__):
    print("FOUND", json.dumps({look}(step, args)), flush=True)
    os._exit(0)

maxtext_text.train.aot_compile_step = report
maxtext_text.main()
"""


def command(*arguments, devices=4):
    """Return the arguments of `Popen` for MaxText's Python."""
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(devices), "NO_GCE_CHECK": "true"}
    environment["PYTHONPATH"] = os.pathsep.join([str(ROOT), str(SCRIPT.parent)])
    return {"args": in_pid_namespace([find_trainer_python("maxtext"), *map(str, arguments)]), "env": environment}


def run(*arguments, devices=4):
    return subprocess.run(**command(*arguments, devices=devices), check=True, stdout=subprocess.PIPE, text=True).stdout


def train_in_two_processes(folder, kill_at=None):
    address = f"127.0.0.1:{free_port()}"
    with ProcessGroup() as group:
        for i in range(2):
            options = command(SCRIPT, folder, *SHORT, "--process", address, 2, i, devices=2)
            group.start(options["args"], env=options["env"])
        while not group.poll(grace=5):
            if kill_at and (folder / "text" / "checkpoints" / str(kill_at)).exists():
                return  # which kills both
            time.sleep(0.05)
        assert not kill_at
        assert not group.first_failures


def held_out_loss(folder):
    rows = map(json.loads, (folder / "process-0" / "metrics.jsonl").read_text().splitlines())
    return [row["eval/avg_loss"] for row in rows if "eval/total_loss" in row][-1]


def look_at_step(look, *arguments, devices):
    return json.loads(run("-c", STEP.replace("{look}", look), *arguments, devices=devices).partition("FOUND")[2])


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """The folder of a run of two workers with FSDP, each a process, that nothing interrupted."""
    train_in_two_processes(folder := tmp_path_factory.mktemp("whole"))
    return folder


def test_a_killed_run_resumes_bitwise(whole, tmp_path):
    train_in_two_processes(tmp_path, kill_at=80)
    assert not (tmp_path / "text/checkpoints/199").exists()
    train_in_two_processes(tmp_path)
    expected, resumed = (run("-c", CHECKSUMS, x / "text/checkpoints/199/items") for x in (whole, tmp_path))
    assert "inner_state/opt_state" in expected
    assert resumed == expected
    assert held_out_loss(tmp_path) == held_out_loss(whole)


def test_maxtext_alone_loads_the_model_that_was_evaluated(whole, tmp_path):
    load = f"load_parameters_path={whole}/text/checkpoints/199/items"
    run(SCRIPT, tmp_path, "--exchange=allreduce", load, "steps=2", "learning_rate=0", "eval_start_step=0")
    assert held_out_loss(tmp_path) == pytest.approx(held_out_loss(whole), rel=1e-5)


def test_workers_that_begin_with_loaded_weights_send_their_changes_from_those(whole, tmp_path):
    run(SCRIPT, tmp_path, f"load_parameters_path={whole}/text/checkpoints/199/items", "steps=2", "learning_rate=0")
    checksums = dict(line.split() for line in run("-c", CHECKSUMS, tmp_path / "text/checkpoints/1/items").splitlines())
    weights = [value for name, value in checksums.items() if name.startswith("inner_state/params/")]
    assert [value for name, value in checksums.items() if "/reference/" in name] == weights != []


def test_the_loss_is_near_that_of_data_parallelism_and_far_from_that_without_an_exchange(whole, tmp_path):
    losses = {"gossip": held_out_loss(whole)}
    for exchange in ("allreduce", "none"):
        run(SCRIPT, tmp_path / exchange, f"--exchange={exchange}", *SHORT)
        losses[exchange] = held_out_loss(tmp_path / exchange)
    print(losses)
    assert losses["gossip"] < 1.03 * losses["allreduce"] < losses["none"]


def test_only_messages_and_metrics_cross_workers_and_no_copy_is_unused(tmp_path):
    found = look_at_step("compiled", tmp_path, "--workers=4", "gradient_accumulation_steps=2", devices=8)
    print(found)
    assert found["sent"].keys() == {"collective-permute", "all-reduce"}
    assert 1 < found["sent"]["collective-permute"] / found["parameters"] < 1.1  # int8, and its scales
    assert found["sent"]["all-reduce"] < 200  # the metrics
    assert found["primitives"] == ["ppermute"]  # workers do not agree on the step by a collective
    assert found["outside_workers"] == 1  # the step


def test_the_step_lowers_for_tpus_with_splash_attention(tmp_path):
    found = look_at_step(
        "lowered_for_tpus", tmp_path, "attention=flash", "max_target_length=128", "head_dim=128", devices=4
    )
    assert all(found.values()), found


def test_a_setting_that_gossip_would_ignore_is_refused(tmp_path):
    done = subprocess.run(**command(SCRIPT, tmp_path, "skip_step_on_spikes=true"), capture_output=True, text=True)
    assert "`skip_step_on_spikes` must be off with gossip" in done.stderr
