"""Writes the model card of an exported classifier: its classes, its input format, and example code."""

from collections.abc import Sequence

from crossover_jax.trainer.quoting import for_markdown, one_line
from crossover_jax.trainer.reporting.card import USAGE, WITH_ORBAX
from crossover_jax.trainer.tasks.classifier import Classifier

CARD = """\
{metadata}# {name} for {num_classes} classes of images

{summary}

## Use

{usage}

For image files, `crossover_jax.trainer.tasks.images.classify(".", ["photo.jpg"])` gives each class's probability.

{without_us}

To train it further, on these classes or on others: `crossover-jax train --model=FOLDER --data=photos`.

## Input

Images are turned upright by their EXIF orientation, put on white where they are transparent, and converted to
{geometry}.
The model takes pixels divided by 255, minus the mean {mean} and over the standard deviation
{std} of each channel.

## Classes

`model.classes` and config.json have all names, in the order of the logits. They begin with:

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
Or with transformers, and your image photo.jpg:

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
MAX_CLASSES = 20  # listed on a card


def text(name: str, classifier: Classifier, classes: Sequence[str], summary: str) -> str:
    """Return the README.md of a classifier trained from --model=`name`, with the `summary` of its training."""
    preprocessing = classifier.preprocessing
    # A string names a built-in model, which is exported with orbax. Others have the format of transformers.
    if isinstance(classifier.architecture, str):
        metadata = ""
        third_party_usage = WITH_ORBAX
    else:
        metadata = METADATA
        scaling = ""
        if preprocessing.pixel_range is not None:
            black, white = preprocessing.pixel_range
            scaling = SCALING.format(black=black, factor=255 / (white - black))
        third_party_usage = WITH_TRANSFORMERS.format(
            scaling=scaling, mode="L" if preprocessing.channels == 1 else "RGB"
        )
    return CARD.format(
        metadata=metadata,
        name=for_markdown(name),
        num_classes=len(classes),
        summary=summary.strip(),
        usage=USAGE.format(inputs="images", shape=(1, *preprocessing.shape)),
        without_us=third_party_usage,
        geometry=preprocessing.describe(),
        mean=list(preprocessing.mean),
        std=list(preprocessing.std),
        classes="\n".join(f"{label} {one_line(each)}" for label, each in enumerate(classes[:MAX_CLASSES])),
    )
