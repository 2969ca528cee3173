"""Tiny ResNets in the format of the Hub, and the script that stores what transformers computes with them:

    python -m tests.finetuning.images.resnets

It needs torch and transformers, and nothing of ours. Weights are drawn from their names, so that none are stored.
"""

import json
import pathlib
import tempfile
import zlib

import numpy as np
import safetensors.numpy

from tests.trainer.photos import photo

STORED = pathlib.Path(__file__).with_name("resnets.npz")
CLASSES = ["eel", "cat", "dog"]
LABELS = [0, 2, 1, 0]
CONFIGS = {
    "basic": {
        "layer_type": "basic",
        "num_channels": 1,
        "embedding_size": 6,
        "hidden_sizes": [6, 10],
        "depths": [1, 2],
        "downsample_in_first_stage": True,
    },
    "bottleneck": {"embedding_size": 5, "hidden_sizes": [12, 20], "depths": [2, 1]},
    "original": {"embedding_size": 8, "hidden_sizes": [8, 12], "depths": [1, 1], "downsample_in_bottleneck": True},
}
CONVNEXT = {"feature_extractor_type": "ConvNextFeatureExtractor"}
PROCESSORS = {
    "as resnet-50": {**CONVNEXT, "size": 14, "crop_pct": 0.875, "resample": 3, "image_mean": [0.485, 0.456, 0.406]},
    "odd crop": {**CONVNEXT, "size": {"shortest_edge": 11}, "crop_pct": 0.6, "resample": 2, "do_normalize": False},
    "whole": {**CONVNEXT, "size": 384, "image_std": [0.2, 0.3, 0.4]},
    "vit": {"image_processor_type": "ViTImageProcessor", "size": {"height": 9, "width": 12}, "rescale_factor": 0.01},
    "bit": {"image_processor_type": "BitImageProcessor", "size": 17, "crop_size": {"height": 9, "width": 12}},
}
PHOTO_SIZES = [(61, 40), (33, 50)]


def make_config(name):
    return {"model_type": "resnet", "id2label": dict(enumerate(CLASSES)), **CONFIGS[name]}


def make_random_tensor(name, shape):
    rng = np.random.RandomState(zlib.crc32(name.encode()))  # RandomState: its numbers never change
    if name.endswith("num_batches_tracked"):
        return np.zeros((), np.int64)
    if name.endswith(("running_var", "normalization.weight")):
        return rng.uniform(0.5, 1.5, shape).astype(np.float32)
    scale = np.prod(shape[1:]) ** -0.5 if len(shape) > 1 else 0.2
    return rng.normal(0, scale, shape).astype(np.float32)


def make_inputs(name):
    """Generate a model's input images, `[rows, height, width, channels]`, with an odd and an even side."""
    return np.random.RandomState(0).normal(size=(4, 35, 44, CONFIGS[name].get("num_channels", 3))).astype(np.float32)


def load_reference(key):
    with np.load(STORED) as arrays:
        return arrays[key]


def make_tensors(name):
    return {
        key: make_random_tensor(key, shape) for key, shape in json.loads(str(load_reference(f"{name}/shapes"))).items()
    }


def write(folder, name, tensors=None, **changes):
    """Write a tiny ResNet for images of 32 pixels, in the Hub's format."""
    folder.mkdir(parents=True, exist_ok=True)
    config = make_config(name) | changes
    channels = CONFIGS[name].get("num_channels", 3)
    processor = {**CONVNEXT, "size": 32, "image_mean": [0.4, 0.5, 0.6][:channels], "image_std": [0.3] * channels}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "preprocessor_config.json").write_text(json.dumps(processor))
    safetensors.numpy.save_file(tensors or make_tensors(name), folder / "model.safetensors")
    return folder


def write_one_block(folder):
    """Write the model "original" without its first stage, for tests that train. Its block has a shortcut."""
    kept = {key: tensor for key, tensor in make_tensors("original").items() if "stages.0" not in key}
    tensors = {key.replace("stages.1", "stages.0"): tensor for key, tensor in kept.items()}
    return write(folder, "original", tensors, hidden_sizes=[12], depths=[1], downsample_in_first_stage=True)


def subsample(pixels):
    """Subsample an image `[height, width, channels]` to at most 16 × 16 pixels."""
    step = -(-len(pixels) // 16)
    return pixels[::step, ::step]


def outputs_of_model(name):
    import torch
    import transformers

    model = transformers.ResNetForImageClassification(transformers.ResNetConfig.from_dict(make_config(name)))
    shapes = {key: list(tensor.shape) for key, tensor in model.state_dict().items()}
    model.load_state_dict({key: torch.from_numpy(make_random_tensor(key, shape)) for key, shape in shapes.items()})
    inputs = torch.from_numpy(make_inputs(name).transpose(0, 3, 1, 2))
    logits = model.eval()(inputs).logits
    in_training = model.train()(inputs, labels=torch.tensor(LABELS))
    in_training.loss.backward()
    # One number for each gradient: its product with a random tensor.
    gradients = {
        key: float((tensor.grad.numpy() * make_random_tensor(f"{key}.direction", tensor.shape)).sum())
        for key, tensor in model.named_parameters()
    }
    return {
        f"{name}/shapes": json.dumps(shapes),
        f"{name}/logits": logits.detach().numpy(),
        f"{name}/training": in_training.logits.detach().numpy(),
        f"{name}/gradients": json.dumps(gradients),
    }


def outputs_of_processor(name):
    import transformers

    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, "preprocessor_config.json").write_text(json.dumps(PROCESSORS[name]))
        processor = transformers.AutoImageProcessor.from_pretrained(folder)
    pixels = [processor(photo(0, *size)).pixel_values[0] for size in PHOTO_SIZES]
    return {f"{name}/pixels": np.float16([subsample(np.asarray(x).transpose(1, 2, 0)) for x in pixels])}


if __name__ == "__main__":
    outputs = {}
    for each in CONFIGS:
        outputs |= outputs_of_model(each)
    for each in PROCESSORS:
        outputs |= outputs_of_processor(each)
    np.savez_compressed(STORED, **outputs)
