"""`generate` fits a model into its devices. CPU devices stand in for accelerators, with the test's own pool."""

import jax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.which_gpu import Case, config_of
from crossover_jax.costs.compiled import traffic
from crossover_jax.finetuning import generate
from crossover_jax.finetuning.models import sampling
from crossover_jax.finetuning.tasks.language_model import bind, model_of
from crossover_jax.trainer.hardware import memory
from crossover_jax.trainer.models import target
from tests.gpus import gpu_devices
from tests.released import inputs


@pytest.fixture
def folder(tmp_path):
    inputs.write_model(tmp_path / "model", hidden_size=64, num_hidden_layers=2)
    return str(tmp_path / "model")


def answer(model):
    prompt = [token % 50 for token in range(sampling.FIRST_CAPACITY - 4)]  # so that the cache grows
    options = {"max_new_tokens": 8, "stop_ids": (), "sampling": sampling.Sampling(temperature=0.1), "seed": 0}
    return list(sampling.generate(model, prompt, **options))


@pytest.mark.parametrize("options", [{}, pytest.param({"quantize": "nf4"}, marks=pytest.mark.slow)])
def test_a_model_that_exceeds_one_device_is_sharded_and_answers_the_same(options, folder, monkeypatch):
    whole = generate.load(folder, **options).model
    pool_bytes = memory.bytes_per_chip(whole) * 0.9
    monkeypatch.setattr(memory, "memory_stats", lambda device: {"bytes_limit": pool_bytes})
    sharded = generate.load(folder, **options).model
    assert memory.bytes_per_chip(sharded) < pool_bytes
    assert answer(sharded) == answer(whole)


def test_a_lack_of_memory_ends_in_a_sentence(folder, monkeypatch):
    def exhaust(*_, **__):
        assert memory.is_pool_chosen()
        raise jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory.\nPages of buffers")

    monkeypatch.setattr("os.environ", {"JAX_PLATFORMS": "cpu"})
    monkeypatch.setattr(sampling, "generate", exhaust)
    with pytest.raises(SystemExit, match=r"^error: RESOURCE_EXHAUSTED: Out of memory\. .*--quantize=nf4"):
        generate.main([folder, "--prompt=a"])
    monkeypatch.setattr(memory, "memory_stats", lambda device: {"bytes_limit": 100})
    with pytest.raises(SystemExit, match=r"^error: the model needs .*--quantize=nf4"):
        generate.main([folder, "--prompt=a", "--quantize=int8"])


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    "case", [Case("8B", "nf4", "t4"), Case("70B", "LoRA", "h100:8"), Case("70B", "nf4", "l4:4")], ids=str
)
def test_the_gpus_that_trained_a_model_hold_it_and_exchange_no_weights(case, tmp_path):
    devices = gpu_devices(case.topology)
    with target.planning(target.Target.of(devices[0])):
        description = model_of(config_of(case, tmp_path))
        graphdef, _, adapters = description.abstract()
        shapes = generate.shard_to_fit(description.stored_variables()._replace(params=adapters), devices)
    model = bind(graphdef, shapes)
    mesh = jax.tree.leaves(shapes)[0].sharding.mesh
    tokens = jax.ShapeDtypeStruct((1, 1), "int32", sharding=NamedSharding(mesh, P()))
    compiled = sampling._extend.lower(model, tokens, 0, 0, jax.eval_shape(lambda: model.empty_cache(1, 256))).compile()
    assert memory.total_bytes(compiled.memory_analysis()) < memory.USABLE_FRACTION * memory.available_memory(devices[0])
    assert sum(row.bytes_per_chip for row in traffic(compiled.as_text(), mesh, "fsdp")) < memory.num_bytes(shapes) / 100
