"""The model card of an exported classifier: its classes, its input, and the lines that use it."""

from collections.abc import Sequence

from crossover_jax.trainer.quoting import for_markdown, one_line
from crossover_jax.trainer.tasks.images.classifier import Classifier

CARD = """\
{metadata}# {name} for {num_classes} classes of images

{summary}

## Use

In this folder, with an image photo.jpg:

```python
from crossover_jax.trainer.tasks.images import classify

(probabilities,) = classify(".", ["photo.jpg"])
print(max(probabilities, key=probabilities.get))
```

{without_us}

To train it further, on these classes or on others: `crossover-jax train --model=FOLDER --data=photos`.

## Input

Images are turned upright by their EXIF orientation, put on white where they are transparent, and converted to
{geometry}.
The model takes pixels divided by 255, minus the mean {mean} and over the standard deviation
{std} of each channel.

## Classes

In the order of the logits:

```text
{classes}
```
"""
METADATA = """\
---
library_name: transformers
pipeline_tag: image-classification
---

"""
WITH_TRANSFORMERS = """\
Or with transformers:

```python
from PIL import Image, ImageOps
from transformers import AutoImageProcessor, AutoModelForImageClassification

processor = AutoImageProcessor.from_pretrained(".")
model = AutoModelForImageClassification.from_pretrained(".")
image = ImageOps.exif_transpose(Image.open("photo.jpg"))
{scaling}logits = model(**processor(image.convert("{mode}"), return_tensors="pt")).logits
print(model.config.id2label[logits.argmax().item()])
```"""
SCALING = """\
if image.mode.startswith(("I", "F")):  # deep grey; Pillow cannot read deep colours, which need `classify`
    image = image.convert("F").point(lambda value: (value - {black!r}) * {factor!r} + 0.5).convert("L")
"""
WITH_ORBAX = """\
The weights are nested dicts of numpy arrays, which need orbax alone. config.json describes the model.

```python
import os
import orbax.checkpoint as ocp

saved = ocp.StandardCheckpointer().restore(os.path.abspath("model"))
params, statistics = saved["params"], saved["model_state"]
```"""


def text(name: str, classifier: Classifier, classes: Sequence[str], summary: str) -> str:
    """README.md of a classifier that was trained from --model=`name`. `summary` says how, and how good it is."""
    preprocessing = classifier.preprocessing
    if isinstance(classifier.architecture, str):
        metadata = ""
        without_us = WITH_ORBAX
    else:
        metadata = METADATA
        scaling = ""
        if preprocessing.pixel_range is not None:
            black, white = preprocessing.pixel_range
            scaling = SCALING.format(black=black, factor=255 / (white - black))
        without_us = WITH_TRANSFORMERS.format(scaling=scaling, mode="L" if preprocessing.channels == 1 else "RGB")
    return CARD.format(
        metadata=metadata,
        name=for_markdown(name),
        num_classes=len(classes),
        summary=summary.strip(),
        without_us=without_us,
        geometry=preprocessing.describe(),
        mean=list(preprocessing.mean),
        std=list(preprocessing.std),
        classes="\n".join(f"{label} {one_line(each)}" for label, each in enumerate(classes)),
    )
