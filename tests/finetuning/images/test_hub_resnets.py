"""ResNets in the format of the Hub compute what transformers computes: see resnets.py."""

import io
import json

import jax
import numpy as np
import optax
import pytest
import safetensors.numpy

from crossover_jax.finetuning.data.images import crops
from crossover_jax.finetuning.huggingface import resnet, resnet_processor
from crossover_jax.finetuning.tasks.images import pretrained
from crossover_jax.trainer import models
from crossover_jax.trainer.models.preprocessing import Preprocessing
from tests.finetuning.images import resnets
from tests.trainer.photos import photo


def loaded(folder):
    classifier = pretrained.find(str(folder), {})
    graphdef, params, state = classifier.shapes(len(classifier.weights.classes))
    return classifier, graphdef, *jax.tree.map(np.asarray, classifier.weights.read((params, state)))


def written(folder, classifier, params, state):
    folder.mkdir()
    resnet.write(folder, classifier.architecture, classifier.weights.classes, (params, state))
    return safetensors.numpy.load_file(folder / "model.safetensors")


@pytest.mark.parametrize("name", resnets.CONFIGS)
def test_logits_and_gradients_equal_those_of_transformers(name, tmp_path):
    classifier, graphdef, params, state = loaded(resnets.write(tmp_path / "model", name))

    def loss(params):
        in_training, _ = models.apply(graphdef, params, state, resnets.make_inputs(name), train=True, key=None)
        logits, _ = models.apply(graphdef, params, state, resnets.make_inputs(name), train=False, key=None)
        losses = optax.softmax_cross_entropy_with_integer_labels(in_training, np.array(resnets.LABELS))
        return losses.mean(), (logits, in_training)

    gradients, (logits, in_training) = jax.jit(jax.grad(loss, has_aux=True))(params)
    np.testing.assert_allclose(logits, resnets.load_reference(f"{name}/logits"), atol=1e-4)
    np.testing.assert_allclose(in_training, resnets.load_reference(f"{name}/training"), atol=1e-4)
    gradients = written(tmp_path / "gradients", classifier, gradients, {})
    products = {
        key: (x * resnets.make_random_tensor(f"{key}.direction", x.shape)).sum() for key, x in gradients.items()
    }
    assert products == pytest.approx(json.loads(str(resnets.load_reference(f"{name}/gradients"))), abs=1e-4)


@pytest.mark.parametrize("name", resnets.CONFIGS)
def test_what_was_read_is_written_as_it_was(name, tmp_path):
    classifier, _, params, state = loaded(resnets.write(tmp_path / "model", name))
    np.testing.assert_equal(written(tmp_path / "out", classifier, params, state), resnets.make_tensors(name))
    config = json.loads((tmp_path / "out" / "config.json").read_text())
    assert config.items() >= json.loads(json.dumps(resnets.make_config(name))).items()


@pytest.mark.parametrize("name", resnets.PROCESSORS)
def test_pixels_equal_those_of_transformers_processor(name, tmp_path):
    path = tmp_path / resnet_processor.FILE
    path.write_text(json.dumps(resnets.PROCESSORS[name]))
    preprocessing = resnet_processor.read(path, 3)
    for size, expected in zip(resnets.PHOTO_SIZES, resnets.load_reference(f"{name}/pixels"), strict=True):
        file = io.BytesIO()
        photo(0, *size).save(file, "PNG")
        levels = (np.float64(expected) * preprocessing.std + preprocessing.mean) * 255
        difference = np.abs(resnets.subsample(crops.pixels(file, preprocessing)) - levels)
        assert difference.max() < 1.2  # one level of 255, and the rounding of what is stored
        assert difference.mean() < 0.1
    for each in (preprocessing, preprocessing.resized(448), preprocessing.resized(29)):
        resnet_processor.write(tmp_path, each)
        assert resnet_processor.read(path, 3) == each


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"hidden_act": "gelu"}, "`hidden_act` in the config.json of .* must be 'relu', got 'gelu'"),
        ({"layer_type": "preactivation"}, "`layer_type` .* must be 'basic' or 'bottleneck'"),
        ({"num_channels": 4}, "`num_channels` .* must be 1 or 3"),
        ({"hidden_sizes": [12, 22]}, "`hidden_sizes` .* must be a positive multiple of 4"),
        ({"depths": None}, "`depths` .* must be a list of positive integers"),
        ({"auto_map": {"AutoModel": "mine.Net"}}, "must have no `auto_map`"),
        ({"model_type": "vit"}, "has no config.json with the `model_type` 'resnet'"),
        ({"depths": [1, 1]}, "must have only the tensors that its config.json describes, got 15 more"),
        ({"depths": [2, 2]}, "stages.1.layers.1.* got no such tensor"),
        ({"embedding_size": 6}, r"must have the shape \(3, 6, 1, 1\) that its config.json describes, got \(3, 5, 1"),
    ],
)
def test_a_config_that_is_not_implemented_or_does_not_fit_is_refused(changes, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        loaded(resnets.write(tmp_path, "bottleneck", **changes))


@pytest.mark.parametrize(
    "fields",
    [
        {"image_processor_type": "DetrImageProcessor"},
        {"do_resize": False},
        {"do_center_crop": True},
        {"size": {"longest_edge": 20}},
        {"size": 20, "crop_pct": 1.5},
        {"image_mean": [0.5, 0.5]},
        {"image_std": 0},
        {"resample": 9},
    ],
    ids=str,
)
def test_a_processor_that_is_not_implemented_is_refused(fields, tmp_path):
    (tmp_path / "p.json").write_text(json.dumps(fields))
    with pytest.raises(ValueError, match=r"p.json cannot be followed \("):
        resnet_processor.read(tmp_path / "p.json", 3)


def test_a_model_without_head_and_processor_in_half_precision_is_read(tmp_path, capsys):
    tensors = resnets.make_tensors("bottleneck")
    backbone = {key.removeprefix("resnet."): x.astype(np.float16) for key, x in tensors.items() if "resnet." in key}
    resnets.write(tmp_path, "bottleneck", backbone, id2label=None)
    (tmp_path / resnet_processor.FILE).unlink()
    classifier = pretrained.find(str(tmp_path), {})
    assert classifier.preprocessing == Preprocessing(height=224, width=224, shorter_side=256)
    assert "has no preprocessor_config.json" in capsys.readouterr().out
    _, params, state = classifier.shapes(2)
    del params["fc"]
    bias = np.asarray(classifier.weights.read((params, state))[0]["stem"]["norm1"]["bias"])
    np.testing.assert_array_equal(bias, np.float32(backbone["embedder.embedder.normalization.bias"]), strict=True)
