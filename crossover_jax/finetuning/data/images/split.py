"""Decodes and crops labelled images into batches for the trainer."""

import hashlib
import json
from collections.abc import Sequence

import jax
import numpy as np

from crossover_jax.finetuning.data.images import crops
from crossover_jax.finetuning.data.images.decoding import Unreadable
from crossover_jax.finetuning.data.images.examples import Examples
from crossover_jax.trainer.data.augment import CROP_SALT
from crossover_jax.trainer.data.split import Draw
from crossover_jax.trainer.models.preprocessing import Preprocessing

KEPT_BYTES = 2**29  # a split's central crops are cached in memory up to this size: 3500 images of 224 × 224


class Images:
    """A `Split` whose batches have "image", uint8 `[rows, height, width, channels]`, and "label", int32 `[rows]`.

    A label is the index of the image's class in `classes`.
    """

    is_encoded = True

    def __init__(self, examples: Examples, classes: Sequence[str], preprocessing: Preprocessing, origin: str = ""):
        label_of = {name: label for label, name in enumerate(classes)}
        self._examples = examples
        self._labels = np.array([label_of[name] for name in examples.classes], np.int32)
        self.preprocessing = preprocessing
        self.origin = origin
        self._kept: dict[int, np.ndarray] = {}
        self._caches_crops = len(examples) * np.prod(preprocessing.shape) <= KEPT_BYTES
        hasher = hashlib.sha256(json.dumps(list(classes)).encode())
        hasher.update(self._labels.astype("<i4").tobytes())
        hasher.update(examples.hashes.astype("<u8").tobytes())
        self.digest = f"images:{len(examples)}:{hasher.hexdigest()[:12]}"

    def __len__(self) -> int:
        return len(self._examples)

    def labels(self) -> np.ndarray:
        return self._labels

    def shapes(self, rows: int) -> dict[str, jax.ShapeDtypeStruct]:
        return {
            "image": jax.ShapeDtypeStruct((rows, *self.preprocessing.shape), np.uint8),
            "label": jax.ShapeDtypeStruct((rows,), np.int32),
        }

    def read(self, places: np.ndarray, draw: Draw | None) -> dict[str, np.ndarray | list[np.ndarray]]:
        if draw is None:
            images = [self._read_central_crop(place) for place in places.tolist()]
        else:
            rngs = [np.random.default_rng((draw.seed, CROP_SALT, draw.step, row)) for row in draw.rows.tolist()]
            images = [self._decode_and_crop(place, rng) for place, rng in zip(places.tolist(), rngs, strict=True)]
        return {"image": images, "label": self._labels[places]}

    def _read_central_crop(self, place: int) -> np.ndarray:
        if place in self._kept:
            return self._kept[place]
        image = self._decode_and_crop(place, None)
        if self._caches_crops:
            self._kept[place] = image
        return image

    def _decode_and_crop(self, place: int, rng: np.random.Generator | None) -> np.ndarray:
        source = self._examples.source
        index = int(self._examples.indices[place])
        try:
            file, _ = source.open(index)
            with file:
                return crops.pixels(file, self.preprocessing, rng)
        except Unreadable as error:
            raise ValueError(
                f"{source.name_of(index)} could be read when the run began, but {error}: put it back, and start the "
                "run again to resume it."
            ) from error
