"""What the language model's step gathers, holds and repeats, read from its program."""

import dataclasses
import json
import re

import jax
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.costs.compiled import traffic
from crossover_jax.finetuning.models import layers
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer.core.program import batch_spec, build_program, place_workers
from crossover_jax.trainer.hardware.compile_only import attention_options
from crossover_jax.trainer.models import target
from tests.finetuning.language import tiny
from tests.finetuning.language.test_model import assert_as_stored, config_of, of_tiny
from tests.gpus import gpu_devices


def lowered_step(folder, fields, devices, *, sequence, rank=None, micro_batches=1, **options):
    """Of one worker that is sharded over `devices`, each with one row at a time; and its mesh."""
    (folder / "config.json").write_text(json.dumps(fields | {"dtype": "bfloat16"}))
    config = config_of(folder, rank, **options)
    rows = len(devices) * micro_batches
    config.update(num_workers=1, batch_size=rows, eval_batch_size=rows, micro_batches=micro_batches, simulate="no")
    config.inner.fsdp = len(devices)
    with target.planning(target.Target.of(devices[0])):
        task = dataclasses.replace(language.make_task(config, with_data=False), mean_weight=sequence)
    mesh = place_workers(config, devices)
    program = build_program(config, task, mesh, num_steps=10)
    batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((rows, sequence), x.dtype), tiny.make_packed_batch())
    lowered = program.step.lower(
        cj.abstract_copies(program.shapes, mesh, specs=program.specs),
        cj.abstract_copies(batch, mesh, specs=batch_spec(mesh, 1)),
        jax.ShapeDtypeStruct((), np.int32, sharding=NamedSharding(mesh, P())),
        program.frozen,
    )
    return lowered, mesh


@pytest.mark.parametrize("rank", [None, pytest.param(2, marks=pytest.mark.slow)])
def test_the_head_is_gathered_and_reduced_once_and_the_embedding_never(rank, tmp_path):
    fields = tiny.COMMON | tiny.CONFIGS["plain"] | {"vocab_size": 100_000, "tie_word_embeddings": False}
    lowered, mesh = lowered_step(tmp_path, fields, jax.devices()[:4], sequence=1024, rank=rank)
    rows = traffic(lowered.compile().as_text(), mesh)
    one_pass = 4 * 100_000 * fields["hidden_size"] * 3 / 4
    assert sum(row.bytes_per_chip for row in rows if row.operation == "all-gather") == pytest.approx(one_pass, rel=0.1)
    # CPUs reduce by an all-reduce, which is two passes.
    assert sum(row.bytes_per_chip for row in rows) < (1.2 if rank else 3.2) * one_pass


@pytest.mark.slow
def test_accumulation_and_further_periods_add_no_products_to_the_program(tmp_path):
    def products(num_layers, micro_batches):
        fields = tiny.COMMON | tiny.CONFIGS["gemma3"] | {"num_hidden_layers": num_layers, "attention_dropout": 0.0}
        lowered, _ = lowered_step(tmp_path, fields, jax.devices()[:1], sequence=8, micro_batches=micro_batches)
        return len(re.findall("stablehlo.(dot_general|while)", lowered.as_text()))

    assert products(30, micro_batches=4) == products(6, micro_batches=1) + 1  # the loop over micro-batches


@pytest.mark.parametrize("name", ["adapter", pytest.param("gemma3_respelled", marks=pytest.mark.slow)])
def test_the_mlp_in_chunks_gives_the_results_of_transformers(name, tmp_path, monkeypatch):
    monkeypatch.setattr(layers, "MLP_TOKENS", 100)
    monkeypatch.setattr(layers, "FROZEN_MLP_TOKENS", 100)
    assert_as_stored(name, of_tiny(name, tmp_path, remat=True))


def test_the_reference_of_differences_has_the_dtype_of_the_files(tmp_path):
    config = config_of(tiny.write("qwen2", tmp_path / "m"))
    config.update(num_workers=2, relative=True)
    state = build_program(config, language.make_task(config, with_data=False), 2, num_steps=10).shapes
    assert {leaf.dtype.name for leaf in jax.tree.leaves(state.params)} == {"float32"}
    assert {leaf.dtype.name for leaf in jax.tree.leaves(state.algorithm) if leaf.ndim > 1} == {"float32", "bfloat16"}


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize(("model_type", "gpus", "quantize"), [("llama", 2, None), ("gemma3_text", 1, "nf4")])
def test_gpus_hold_no_second_copy_of_a_frozen_base(model_type, gpus, quantize, tmp_path):
    fields = {"model_type": model_type, "vocab_size": 512, "num_hidden_layers": 62}
    devices = gpu_devices(f"h100:1x{gpus}")
    lowered, _ = lowered_step(tmp_path, fields, devices, sequence=128, rank=2, quantize=quantize)
    memory = lowered.compile(attention_options(devices[0]) | {"xla_gpu_enable_triton_gemm": False}).memory_analysis()
    assert memory.temp_size_in_bytes < memory.argument_size_in_bytes / 5


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
def test_no_loop_of_a_step_makes_a_t4_wait_for_the_host(tmp_path):
    lowered, _ = lowered_step(tmp_path, tiny.COMMON | tiny.CONFIGS["plain"], gpu_devices("t4"), sequence=1024, rank=2)
    loops = re.findall(r" while\(.*", lowered.compile().as_text())
    assert {"known_trip_count" in loop for loop in loops} == {True}
