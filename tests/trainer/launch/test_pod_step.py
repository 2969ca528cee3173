"""The step of the manual's run on TPU slices, exported for TPUs. That needs no libtpu, and precedes partitioning."""

import re
import shlex

import jax
import numpy as np

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer import tasks
from crossover_jax.trainer.core.program import abstract_batch, build_program, count_steps, place_workers
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import Target
from tests.trainer.launchers import (
    Pod,
    extract_train_arguments,
    make_stub,
    manual_block,
    parse_flag_values,
    read_new_calls,
)
from tests.trainer.settings.resolving import resolve_without_task

CHIPS_PER_HOST = 4


def test_the_manuals_step_exports_for_tpus_and_gossips_only_between_slices(tmp_path, data_dir):
    exports = [line for line in manual_block("tpu_pod.sh").splitlines() if line.startswith("export ")]
    variables = dict(word.split("=") for line in exports for word in shlex.split(line, comments=True)[1:])
    num_slices, chips_per_slice = int(variables["SLICES"]), int(variables["ACCELERATOR"].partition("-")[2])
    hosts = [{}] * (num_slices * chips_per_slice // CHIPS_PER_HOST)
    stub = make_stub(tmp_path)
    pod = Pod(tmp_path / "pod", hosts, HOSTS="", **variables)
    pod("create")
    pod("run", PYTHON=str(stub / "python"))
    name, words, _ = read_new_calls(stub)[0]
    flags = parse_flag_values(extract_train_arguments([name, *words]))

    sizes = {key: int(flags[f"config.{key}"]) for key in ("num_workers", "batch_size", "eval_batch_size")}
    config = trainer.load_config(flags["config"], dataset={"data_dir": str(data_dir)}, **sizes)
    cluster = Cluster(Target("tpu"), "TPU v5 lite", len(hosts), CHIPS_PER_HOST, None, num_slices=num_slices)
    config = resolve_without_task(config, cluster)
    task = tasks.make_task(config)
    mesh = place_workers(config, jax.devices()[: num_slices * chips_per_slice])
    program = build_program(config, task, mesh, count_steps(config, task.train_data))
    state = cj.abstract_copies(program.shapes, mesh, specs=program.specs)
    arguments = (state, abstract_batch(config, task.train_data, mesh), program.place_step(0), program.place_frozen())
    exported = jax.export.export(program.step, platforms=["tpu"])(*arguments)

    text = exported.mlir_module()
    assert (exported.platforms, exported.nr_devices) == (("tpu",), num_slices * chips_per_slice)
    assert "stablehlo.convolution" in text
    assert not re.search(r"stablehlo\.(case|if|custom_call|all_reduce|all_gather)\b|f64", text)
    # Each other slice is a peer in one permute, and a chip sends to the chip at its own place there.
    permutes = re.findall(r"collective_permute.*source_target_pairs = dense<.0x(\w+)", text)
    assert len(permutes) == num_slices - 1
    pairs = np.concatenate([np.frombuffer(bytes.fromhex(pairs), "<i8").reshape(-1, 2) for pairs in permutes])
    chips = range(exported.nr_devices)
    expected = [[a, b] for a in chips for b in chips if a != b and (a - b) % chips_per_slice == 0]
    assert sorted(pairs.tolist()) == expected
