"""An exported adapter is used on the base that it was trained on. The oracle is the run that trained it."""

import json
import shutil

import jax
import numpy as np
import pytest
import safetensors.numpy

from crossover_jax import trainer
from crossover_jax.finetuning import generate
from crossover_jax.finetuning.tasks.language_model import bind, model_of
from tests.released import inputs


@pytest.fixture(scope="module", params=["nf4", pytest.param("int8", marks=pytest.mark.slow)])
def folder(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("adapter")
    inputs.write_model(folder / "base", hidden_size=16, num_hidden_layers=1)
    path = folder / "base/config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"unknown_field": 1}))
    inputs.write_chats(folder / "chat.jsonl")
    options = {"model.options.quantize": request.param, "model.options.ignore": "unknown_field"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CROSSOVER_JAX_CACHE", str(folder / "cache"))
        trainer.train(config_of(folder, "base", lora=2, **options), folder / "run", devices=jax.devices()[:1])
        trainer.export(folder / "run", folder / "adapter", evaluate="no")
    return folder


def config_of(folder, model, **keys):
    keys |= {"steps": 2, "dataset.sequence": 64, "schedule.learning_rate": 0.01}
    return trainer.load_config(model=str(folder / model), data=str(folder / "chat.jsonl"), **keys)


def outputs(model):
    tokens = np.arange(8, dtype=np.int32)[None]
    return jax.jit(lambda: model(tokens, tokens, np.ones_like(tokens)))()


def first_model(config):
    model = model_of(config)
    variables = jax.tree.map(lambda leaf: jax.device_put(np.asarray(leaf)), model.stored_variables())
    return bind(model.abstract()[0], variables)


def test_generating_and_further_training_begin_with_the_run_s_model(folder, capsys):
    expected = outputs(generate.load(str(folder / "run")).model)
    further, merged = (first_model(config_of(folder, "adapter", lora=rank)) for rank in (2, None))
    for model in (generate.load(str(folder / "adapter")).model, further, merged):
        np.testing.assert_allclose(outputs(model), expected, atol=2e-5)
    assert "WARNING" not in "".join(capsys.readouterr())
    unquantized = first_model(config_of(folder, "adapter", lora=2, **{"model.options.quantize": None}))
    assert np.abs(outputs(unquantized) - expected).max() > 2e-4
    merged = first_model(config_of(folder, "adapter", **{"model.options.quantize": None}))
    np.testing.assert_allclose(outputs(merged), outputs(unquantized), atol=2e-5)
    for name in ("run", "adapter"):
        model = generate.load(str(folder / name), quantize="none").model
        np.testing.assert_allclose(outputs(model), outputs(unquantized), atol=2e-5)


@pytest.mark.parametrize("factor", [1, 2])
def test_other_weights_of_the_base_are_named_and_another_dtype_is_not(factor, folder, tmp_path, capsys):
    path = shutil.copytree(folder / "base", tmp_path / "base") / "model.safetensors"
    weights = safetensors.numpy.load_file(path)
    safetensors.numpy.save_file({name: factor * x.astype(np.float32) for name, x in weights.items()}, path)
    generate.load(str(folder / "adapter"), base=str(path.parent))
    assert ("was trained on other weights" in capsys.readouterr().err) == (factor != 1)


def test_a_base_that_has_changed_under_its_adapter_is_refused(folder, tmp_path):
    base, adapter = (shutil.copytree(folder / name, tmp_path / name) for name in ("base", "adapter"))
    weights = safetensors.numpy.load_file(base / "model.safetensors")
    safetensors.numpy.save_file({name: 2 * x for name, x in weights.items()}, base / "model.safetensors")
    settings = json.loads((adapter / "adapter_config.json").read_text()) | {"base_model_name_or_path": str(base)}
    (adapter / "adapter_config.json").write_text(json.dumps(settings))
    with pytest.raises(ValueError, match=r"trained on other weights.*--base=MODEL"):
        generate.load(str(adapter))
