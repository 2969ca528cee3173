"""Adapters as people publish them. The oracle is the weights, merged in numpy."""

import numpy as np
import pytest
import safetensors.numpy

from crossover_jax import trainer
from crossover_jax.finetuning import generate
from crossover_jax.finetuning.huggingface import weights
from crossover_jax.finetuning.tasks import language
from tests.finetuning.language import tiny

WEIGHTS = "adapter_model.safetensors"


def merged_weights(folder, **keys):
    config = trainer.load_config(model=folder, data="chat.jsonl", **keys)
    return weights.as_named(language.model_of(config).stored_variables().params)


def assert_merges_as_numpy_does(folder, **keys):
    expected = safetensors.numpy.load_file(f"{folder}-base/model.safetensors")
    adapter = safetensors.numpy.load_file(folder / WEIGHTS)
    scale = tiny.ADAPTER["lora_alpha"] / np.sqrt(tiny.ADAPTER["r"])
    for name in [name for name in adapter if "lora_A" in name]:
        weight = name.removeprefix("base_model.model.").replace(".lora_A", "")
        expected[weight] = expected[weight] + scale * adapter[name.replace("lora_A", "lora_B")] @ adapter[name]
    merged = merged_weights(folder, **keys)
    for name, weight in expected.items():
        np.testing.assert_allclose(merged[name], weight, atol=1e-6, err_msg=name)


def change_tensors(folder, without="nothing", **more):
    kept = {name: x for name, x in safetensors.numpy.load_file(folder / WEIGHTS).items() if without not in name}
    safetensors.numpy.save_file(kept | more, folder / WEIGHTS)


@pytest.mark.parametrize(
    ("changes", "without"),
    [
        ({"target_modules": r"(?:.*?(?:self_attn|mlp).*?(?:v_proj|o_proj|up_proj))"}, "nothing"),
        ({"target_modules": ["self_attn.v_proj", "self_attn.o_proj", "mlp.up_proj"]}, "nothing"),
        ({"target_modules": ["v_proj", "o_proj", "up_proj", "dense"], "task_type": None}, "nothing"),
        ({"exclude_modules": ["layers.1.mlp.up_proj"]}, "layers.1.mlp"),
        ({"layers_to_transform": 0, "layers_pattern": "layers"}, "layers.1."),
    ],
    ids=["pattern", "dotted", "one too many", "excluded", "one layer"],
)
def test_targets_come_from_the_tensors(changes, without, tmp_path):
    folder = tiny.write("adapter", tmp_path / "m", **changes)
    change_tensors(folder, without)
    assert_merges_as_numpy_does(folder)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"base_model.model.lm_head.lora_A.weight": np.ones(1)}, "got the tensor .*lm_head.* merge the adapter"),
        ({"without": "1.mlp.up_proj.lora_B"}, "lacks the tensor .*1.mlp.up_proj.lora_B"),
    ],
    ids=["head", "half"],
)
def test_no_tensor_is_dropped_or_made_up(change, message, tmp_path):
    folder = tiny.write("adapter", tmp_path / "m")
    change_tensors(folder, **change)
    with pytest.raises(ValueError, match=message):
        merged_weights(folder)


@pytest.mark.parametrize("named", ["4-bit", "/its/authors/folder", None])
def test_the_user_can_name_the_base(named, tmp_path):
    if named == "4-bit":
        named = str(tiny.write("llama", tmp_path / named, quantization_config={"load_in_4bit": True}))
    folder = tiny.write("adapter", tmp_path / "m", base_model_name_or_path=named, revision="unsloth")
    with pytest.raises(ValueError, match=r"--config\.model\.base=MODEL"):
        merged_weights(folder)
    assert_merges_as_numpy_does(folder, **{"model.base": f"{folder}-base"})
    assert generate.load(str(folder), base=f"{folder}-base").source.name == f"{folder}-base"
