"""Makes the tasks of built-in models on named data sets: image classification and next-byte prediction."""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from etils import epy

from crossover_jax.trainer import data, models
from crossover_jax.trainer.configs.config import is_given
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.data import acceptance, text
from crossover_jax.trainer.task import Loss, Task, Variables

with epy.lazy_imports():  # they import TFDS, which is slow
    from crossover_jax.trainer.data import builders, overlap

PyTree = Any


class Classification(NamedTuple):
    """A loss function that computes the cross-entropy and the accuracy for `batch["label"]`.

    `apply` is `(params, model_state, image, *, train, key) -> (logits, model_state)`. `label_smoothing` is the
    probability that training spreads evenly over the other classes.
    """

    apply: Callable
    label_smoothing: float = 0.0

    def __call__(self, variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss:
        logits, state = self.apply(variables.params, variables.state, batch["image"], train=train, key=key)
        if train and self.label_smoothing:
            classes = logits.shape[-1]
            over_all_classes = self.label_smoothing * classes / (classes - 1)
            labels = optax.smooth_labels(jax.nn.one_hot(batch["label"], classes), over_all_classes)
            losses = optax.softmax_cross_entropy(logits, labels)
        else:
            losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
        return Loss(losses, metrics={"accuracy": logits.argmax(-1) == batch["label"]}, state=state)


def make_task(config: Plan, *, with_data: bool = True) -> Task:
    """Build the task of `config.model` on `config.dataset`. Without data, its splits have only shapes."""
    if with_data:
        train_set, eval_set = load_data(config)
        if train_set.whole_splits:
            overlap.check(train_set.split, eval_set.split, train_set.whole_splits, config.dataset.accept)
        return task_on(config, train_set, eval_set)
    described = data.describe(config.dataset.name, sequence=config.dataset.sequence)
    return task_on(config, described, described)


def load_data(config: Plan) -> tuple[data.Dataset, data.Dataset]:
    """Load the config's training and evaluation splits. Raises `data.DataMissing`."""
    dataset = config.dataset
    if dataset.name == "text":
        text.require_enough(dataset.data_dir, dataset.sequence, [dataset.train_split, dataset.eval_split])
        if not acceptance.accepts(dataset.accept, "bytes"):
            text.require_unstructured(dataset.data_dir)
    load = partial(data.load, dataset.name, data_dir=dataset.data_dir, sequence=dataset.sequence)
    splits = load(dataset.train_split), load(dataset.eval_split)
    # A user who names a folder, but no data set, may mean the images in it.
    is_unnamed = dataset.name != "text" and is_given(dataset, "data_dir") and not is_given(dataset, "name")
    if is_unnamed and not acceptance.accepts(dataset.accept, "unread"):
        builders.require_no_own_images(dataset.name, dataset.data_dir)
    return splits


def task_on(config: Plan, train_set: data.Dataset, eval_set: data.Dataset) -> Task:
    """Build the task that trains `config.model` on the given splits."""
    shape = {"num_classes": train_set.num_classes, "image_shape": train_set.image_shape}
    name, options = config.model.name, dict(config.model.options)

    @partial(jax.jit, inline=True)  # jit caches the trace, because set-up evaluates these shapes several times
    def build(key: jax.Array) -> tuple[Any, PyTree, PyTree]:
        return models.build_from(name, key=key, **shape, **options)

    graphdef, params, model_state = jax.eval_shape(lambda: build(jax.random.key(0)))
    annotated = models.annotations(graphdef, params, model_state)
    is_text = train_set.name == "text"
    return Task(
        init=lambda key: Variables(*build(key)[1:]),
        loss=Classification(make_apply(graphdef, train_set), config.label_smoothing),
        train_data=train_set,
        eval_data=eval_set,
        specs=None if annotated is None else Variables(annotated),
        mean_weight=math.prod(train_set.label_shape),
        unit="token" if is_text else None,
        scores=bits_per_byte if is_text else None,
        best="-bits_per_byte" if is_text else "accuracy",
    )


def bits_per_byte(means: Mapping[str, float]) -> dict[str, float]:
    """Convert the mean loss of a byte-level model from nats to bits."""
    return {"bits_per_byte": means["loss"] / math.log(2)}


def make_apply(graphdef: Any, dataset: data.Dataset) -> Callable:
    """Return the model's forward function, which first normalizes the data set's uint8 images.

    Text is not normalised: its bytes are the model's tokens.
    """

    def apply(params, model_state, image, *, train, key=None):
        # `dataset.mean` is empty for text.
        image = normalised(image, dataset.mean, dataset.std) if dataset.mean else image
        return models.apply(graphdef, params, model_state, image, train=train, key=key)

    return apply


def normalised(image: jax.Array, mean: Sequence[float], std: Sequence[float]) -> jax.Array:
    """Convert uint8 pixels `[rows, height, width, channels]` to float32 with mean 0 and deviation 1 per channel."""
    centre, scale = (np.asarray(x, np.float32).reshape(1, 1, 1, -1) for x in (mean, std))
    return (image.astype(jnp.float32) / 255 - centre) / scale
