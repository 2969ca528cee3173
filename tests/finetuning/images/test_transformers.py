"""Real weights and whole exports, beside transformers itself in the interpreter $CROSSOVER_JAX_ORACLE."""

import json
import os
import re
import subprocess

import jax
import numpy as np
import pytest
from PIL import Image

from crossover_jax.finetuning.data.images import crops
from crossover_jax.finetuning.tasks.images import pretrained
from tests.finetuning.images import resnets
from tests.finetuning.images.test_task import run
from tests.needs import skip_or_fail_in_ci
from tests.trainer import photos

pytestmark = pytest.mark.slow
OF_RESNET_50 = """
import numpy as np, torch, transformers
from PIL import Image

model = transformers.AutoModelForImageClassification.from_pretrained("microsoft/resnet-50")
processor = transformers.AutoImageProcessor.from_pretrained("microsoft/resnet-50")
inputs = processor(Image.open("photo.png"), return_tensors="pt").pixel_values
np.savez("theirs.npz", inputs=inputs.permute(0, 2, 3, 1).numpy(), logits=model(inputs).logits.detach().numpy())
"""
LOSS = """
import json, pathlib, torch

files = sorted(pathlib.Path("../photos").glob("val/*/*"))
labels = torch.tensor([model.config.label2id[file.parent.name] for file in files])
inputs = processor([Image.open(file) for file in files], return_tensors="pt")
print(json.dumps(model(**inputs, labels=labels).loss.item()))
"""


def blocks_of_card(folder):
    return re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.DOTALL)


def ask_transformers(program, folder):
    python = os.environ.get("CROSSOVER_JAX_ORACLE")
    if not python:
        skip_or_fail_in_ci("$CROSSOVER_JAX_ORACLE names no Python with transformers: `make test-all` sets one up")
    command = [os.path.abspath(python), "-c", program]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_resnet_50_of_transformers_and_of_timm_has_the_logits_of_transformers(tmp_path):
    """Microsoft's weights are timm's, converted."""
    photos.photo(0, 500, 375).save(tmp_path / "photo.png")
    ask_transformers(OF_RESNET_50, tmp_path)
    theirs = dict(np.load(tmp_path / "theirs.npz"))
    for name in ("timm/resnet50.a1_in1k", "microsoft/resnet-50"):
        classifier = pretrained.find(name, {})
        graphdef, params, state = classifier.shapes(1000)
        params, state = jax.tree.map(np.asarray, classifier.weights.read((params, state)))
        preprocessing = classifier.preprocessing
        image = np.rint((theirs["inputs"] * preprocessing.std + preprocessing.mean) * 255).astype(np.uint8)
        apply = jax.jit(classifier.apply, static_argnums=0, static_argnames="train")
        np.testing.assert_allclose(apply(graphdef, params, state, image, train=False)[0], theirs["logits"], atol=1e-3)
    with open(tmp_path / "photo.png", "rb") as file:
        difference = np.abs(crops.pixels(file, preprocessing).astype(int) - image[0])
    assert difference.max() <= 1
    assert difference.mean() < 0.05


def test_transformers_runs_the_card_of_an_export_and_finds_its_held_out_loss(tmp_path):
    base = resnets.write(tmp_path / "base", "bottleneck", id2label={0: "a", 1: "b", 2: "c"})
    trained = run(tmp_path, base, {"image_size": 40}, steps=20, schedule__learning_rate=0.003)  # steps of 3 %
    photos.photo(1234, colour=photos.COLOURS["dog"]).save(trained.out / "photo.jpg")
    _, with_transformers = blocks_of_card(trained.out)
    answer, loss = ask_transformers(with_transformers + LOSS, trained.out)
    assert answer == "dog"
    assert trained.figures.loss < 0.7  # far from that of a head of zeros
    assert json.loads(loss) == pytest.approx(trained.figures.loss, abs=1e-4)


def test_the_card_scales_deep_images_for_transformers(tmp_path):
    base = resnets.write(tmp_path / "base", "original")
    trained = run(tmp_path, base, steps=1, dataset__pixel_range="100,1120")
    assert pretrained.find(str(trained.out), {}).preprocessing.pixel_range == (100, 1120)
    Image.fromarray(np.uint16([[0, 100, 503, 1120, 9000]] * 5)).save(trained.out / "photo.jpg", "PNG")
    _, with_transformers = blocks_of_card(trained.out)
    _, pixels = ask_transformers(with_transformers + "print(list(image.tobytes()[:5]))", trained.out)
    assert json.loads(pixels) == [0, 0, 101, 255, 255]
