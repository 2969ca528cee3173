"""What language models need on each card."""

import itertools
import random
from functools import partial

import jax
import pytest

from benchmarks.which_gpu import Case, config_of, write_model
from crossover_jax import trainer
from crossover_jax._jaxpr.chunks import Device
from crossover_jax.costs.compiled import traffic
from crossover_jax.costs.overlap import overlap
from crossover_jax.exchange import mixing
from crossover_jax.trainer.hardware.cluster import summarize_devices
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import available_memory, total_bytes
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.planning.footprint import SAFETY_FACTOR, Footprint
from tests.cases import find_set_cover
from tests.gpus import all_reduce_operations, gpu_devices
from tests.trainer.planning.test_cards import (
    ALGORITHMS,
    HEADS,
    LAYOUTS,
    OPTIMIZERS,
    PLATFORMS,
    SMALL,
    WINDOWS,
    is_allowed,
    pairs,
    planned_run,
    slow,
    users_task,
)


def language_model(folder, method, **fields):
    config = config_of(Case("1B", method, "", sequence=128), folder)
    write_model(folder / "1B", "1B", **SMALL, **HEADS, **fields)
    return config


MODELS = {
    "mlp": lambda folder: trainer.load_config(model="mlp"),
    "resnet": lambda folder: trainer.load_config(model="resnet8"),
    "bytes": lambda folder: trainer.load_config("lm", **{"crossover.rounds": 1}),
    "llama": partial(language_model, method="full"),
    "qlora": partial(language_model, method="nf4", **WINDOWS),
    "task": lambda folder: trainer.load_config(task=users_task),
}


def table():
    """Each pair of values, on the platforms in turn. CI has each value once, and each slowly traced model once."""
    allowed = [case for case in itertools.product(LAYOUTS, ALGORITHMS, OPTIMIZERS, MODELS) if is_allowed(*case)]
    random.Random(0).shuffle(allowed)
    # The marker `each_value_once` would take seconds to collect and thin out all of them.
    candidates = list(dict.fromkeys({pair: case for case in allowed for pair in sorted(pairs(case))}.values()))
    small = [case for case in candidates if case[-1] in ("mlp", "task")]
    each_value = [small[i] for i in find_set_cover([set(enumerate(case)) for case in small])]
    quick = [
        ("cuda", "shared", "crossover", "gossip_adamw", "llama"),
        ("tpu", "fsdp", "allreduce", "adamw", "qlora"),
        ("cuda", "period", "sgp", "lars", "resnet"),
        ("tpu", "tensor", "streamed", "muon", "bytes"),
        *((platform, *case) for platform, case in zip(itertools.cycle(PLATFORMS), each_value)),
    ]
    each_pair = [candidates[i] for i in find_set_cover(list(map(pairs, candidates)))]
    others = [(platform, *case) for platform, case in zip(itertools.cycle(PLATFORMS), each_pair)]
    for case in dict.fromkeys(quick + others):
        marks = [pytest.mark.gpus] if case[0] == "cuda" else []
        yield pytest.param(*case, marks=marks if case in quick else [*marks, pytest.mark.slow])


@pytest.mark.parametrize(("platform", "layout", "algorithm", "optimizer", "model"), list(table()))
@pytest.mark.filterwarnings("ignore:this step overlaps")  # as the two permutes of `d_psgd` do
def test_the_step_lowers(platform, layout, algorithm, optimizer, model, tmp_path, monkeypatch):
    num_hosts, devices_per_host, layout_keys = LAYOUTS[layout]
    config = MODELS[model](tmp_path)
    keys = {"optimizer": optimizer, "steps": 1000, "batch_size": 32, "eval_batch_size": 32}
    config.update_from_flattened_dict(keys | layout_keys | ALGORITHMS[algorithm])
    if platform == "cuda":
        devices = gpu_devices(f"h100:{num_hosts}x{devices_per_host}")
        run = planned_run(config, devices, summarize_devices(devices, None))
    else:  # CPU devices stand in for TPUs, which cannot be described without libtpu
        monkeypatch.setattr(mixing, "mesh_platform", lambda: "tpu")
        devices = jax.devices()[: num_hosts * devices_per_host]
        run = planned_run(config, devices, summarize_devices(devices, None)._replace(target=Target("tpu")))
        run.planned_device = Device("tpu", 16 * GIB)

    text = run.trace_step().lower(lowering_platforms=(platform,)).as_text()
    assert (PLATFORMS[platform] in text) == (model in ("llama", "qlora"))
    assert "lapack_" not in text
    if len(devices) > 1 and algorithm != "alone":
        assert any(f"stablehlo.{name}" in text for name in ("collective_permute", "all_reduce", "all_to_all"))


@pytest.mark.gpus
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    ("layout", "algorithm", "optimizer", "method", "sequence"),
    [
        ("shared", "allreduce", "adamw", "LoRA", 2048),
        slow("shared", "crossover", "gossip_adamw", "full", 1024),
        slow("single", "alone", "adamw", "nf4", 8192),
        slow("simulated", "multi_gossip", "sgd", "LoRA", 1024),
        slow("mesh", "diloco", "adamw", "full", 1024),
        slow("fsdp", "streamed", "muon", "full", 1024),
        slow("fsdp", "overlapped", "gossip_adamw", "full", 2048),
        slow("tensor", "outer", "lars", "full", 1024),
    ],
)
def test_the_estimate_of_memory_is_near_the_compilers(layout, algorithm, optimizer, method, sequence, tmp_path):
    num_hosts, devices_per_host, layout_keys = LAYOUTS[layout]
    config = config_of(Case("1B", method, "", sequence), tmp_path)
    config.update_from_flattened_dict({"optimizer": optimizer} | layout_keys | ALGORITHMS[algorithm])
    devices = gpu_devices(f"h100:{num_hosts}x{devices_per_host}")
    cluster = summarize_devices(devices, available_memory(devices[0]))
    run = planned_run(config, devices, cluster)
    compiled = run.trace_step().lower().compile(run.compiler_options | {"xla_gpu_enable_triton_gemm": False})
    assert "__cudnn$fmha" in compiled.as_text()
    if layout != "tensor":  # whose softmax takes a maximum, and keeps a NaN in its sum
        assert ("f32", "maximum") not in all_reduce_operations(compiled.as_text())

    footprint = Footprint(run.config, run.program.task, cluster)
    held = footprint.held(run.config.inner.fsdp).total + footprint._saved_bytes(run.config.micro_batches)
    estimate = footprint.estimate(run.config.inner.fsdp, run.config.micro_batches)
    needed = total_bytes(compiled.memory_analysis())
    assert needed <= held + SAFETY_FACTOR * (estimate - held)  # up to which a run is not compiled before its download
    assert estimate <= 1.5 * needed


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize("micro_batches", [1, 2])
@pytest.mark.parametrize("model", ["8B", "resnet50"])
def test_no_message_of_the_overlapped_form_waits_for_the_gradient(model, micro_batches, tmp_path):
    if model == "8B":
        config = config_of(Case("8B", "full", "", 4096), tmp_path)
        config.update_from_flattened_dict({"inner.fsdp": 8, "batch_size": 128})
    else:
        config = trainer.load_config("imagenet", model="resnet50", batch_size=2048)
    config.update(algorithm="crossover_overlap", num_workers=8, micro_batches=micro_batches, mean_rank=0)
    config.crossover_overlap.peers = 3
    devices = gpu_devices("h100:8x8")
    cluster = summarize_devices(devices, available_memory(devices[0]))
    run = planned_run(config, devices, cluster)
    compiled = run.trace_step().lower().compile(run.compiler_options | {"xla_gpu_enable_triton_gemm": False})
    schedule = overlap(compiled.as_text(), run.mesh)
    assert (schedule.messages, schedule.dependent) == (1, 0)  # workers of several GPUs send one all-to-all
    num_params = {"8B": 8.03e9, "resnet50": 25.56e6}[model]
    sent_bytes = sum(kind.bytes_per_worker for kind in traffic(compiled.as_text(), run.mesh))
    assert sent_bytes == pytest.approx(3 * 65 / 64 * num_params, rel=0.02)  # three models in int8
    assert schedule.byte_share > 0.9
    if model == "8B":
        estimate = Footprint(run.config, run.program.task, cluster).estimate(8, micro_batches)
        assert total_bytes(compiled.memory_analysis()) == pytest.approx(estimate, rel=0.2)
