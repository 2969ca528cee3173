"""An image classifier as --model names it: its architecture, its input and, if it has been trained, its weights."""

import dataclasses
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import jax
from flax import nnx

from crossover_jax.trainer import models
from crossover_jax.trainer.models.preprocessing import OF_IMAGENET, Preprocessing
from crossover_jax.trainer.tasks.builtin import normalised

PyTree = Any
NAMES = tuple(name for name in models.MODELS if name != "decoder")
HEAD = models.HEAD
SIZE = "image_size"  # the option that all classifiers have


class Architecture(Protocol):
    """A model that is not built in."""

    def build(self, *, num_classes: int, rngs: nnx.Rngs) -> nnx.Module:
        """Create the model with random weights. Its options are further keyword arguments."""


class Weights(NamedTuple):
    """A trained classifier's class names, and a function that reads its weights."""

    classes: Sequence[str]  # class names in the order of the logits; empty if unknown
    # Maps the shapes of `(params, state)` to their stored values.
    read: Callable[[tuple[PyTree, PyTree]], tuple[PyTree, PyTree]]


@dataclasses.dataclass(frozen=True)
class Classifier:
    """An image classifier: an architecture of `NAMES` or another, its options, preprocessing and any weights."""

    architecture: str | Architecture
    options: Mapping[str, Any]
    preprocessing: Preprocessing
    weights: Weights | None = None

    @property
    def has_batch_norm(self) -> bool:
        return self.architecture != "mlp" and self.options.get("norm") != "group"

    def build(self, num_classes: int, key: jax.Array) -> tuple[nnx.GraphDef, PyTree, PyTree]:
        """Initialize the model at random, and return `(graphdef, params, state)` for `apply`."""
        arguments: dict[str, Any] = {"num_classes": num_classes, "rngs": nnx.Rngs(key), **self.options}
        if isinstance(self.architecture, str):
            model = models.MODELS[self.architecture](image_shape=self.preprocessing.shape, **arguments)
        else:
            model = self.architecture.build(**arguments)
        graphdef, params, state = nnx.split(model, nnx.Param, nnx.BatchStat)
        return graphdef, nnx.to_pure_dict(params), nnx.to_pure_dict(state)

    def shapes(self, num_classes: int) -> tuple[nnx.GraphDef, PyTree, PyTree]:
        """Return the graphdef and the shapes of the parameters and the state, without computing anything."""
        return jax.eval_shape(lambda: self.build(num_classes, jax.random.key(0)))

    def apply(
        self, graphdef: nnx.GraphDef, params: PyTree, state: PyTree, image: jax.Array, *, train: bool, key: Any = None
    ) -> tuple[jax.Array, PyTree]:
        """Compute the logits of uint8 images `[rows, height, width, channels]`, and the new state."""
        inputs = normalised(image, self.preprocessing.mean, self.preprocessing.std)
        return models.apply(graphdef, params, state, inputs, train=train, key=key)

    def with_options(self, name: str, options: Mapping[str, Any], allowed: Iterable[str]) -> "Classifier":
        """Return a copy with a run's model options. Raises `ValueError` for those that are not `allowed`."""
        allowed = list(allowed)
        if refused := [option for option in options if option not in allowed]:
            raise ValueError(
                f"`config.model.options` must be among {', '.join(allowed)} for {name}, got {', '.join(refused)}; "
                "--config.model.options={} leaves all at their defaults."
            )
        norms = ("batch", "frozen") if self.has_batch_norm else ("group",)
        if self.weights is not None and "norm" in options and options["norm"] not in norms:
            raise ValueError(
                f"`config.model.options.norm` must be {' or '.join(norms)} for the weights of {name}, got "
                f"{options['norm']!r}: leave it out."
            )
        options = {**self.options, **options}
        size = options.pop(SIZE, None)
        if size is None:
            return dataclasses.replace(self, options=options)
        if type(size) is not int or size < 1:
            raise ValueError(f"`config.model.options.{SIZE}` must be a number of pixels, such as 224, got {size!r}.")
        return dataclasses.replace(self, options=options, preprocessing=self.preprocessing.resized(size))


def make_untrained(
    name: str, options: Mapping[str, Any], shape: Sequence[int | None] = (None, None, None)
) -> Classifier:
    """Describe built-in model `name` without weights, for images of `shape` or else of its usual input size."""
    if name in (f"resnet{depth}" for depth in models.resnet.IMAGENET):
        preprocessing = OF_IMAGENET
    else:
        preprocessing = Preprocessing(height=32, width=32, shorter_side=32)
    height, width, channels = shape
    if height and width and max(height, width) <= 224:  # small images of one shape are not resized
        preprocessing = Preprocessing(height=height, width=width, shorter_side=None)
    if channels == 1:
        preprocessing = preprocessing.in_grey()
    return Classifier(name, {}, preprocessing).with_options(name, options, [SIZE, *list_model_options(name)])


def list_model_options(name: str) -> list[str]:
    """List the constructor options that a user may set for built-in model `name`."""
    taken = inspect.signature(models.MODELS[name]).parameters
    return [option for option in taken if option not in ("depth", "num_classes", "image_shape", "rngs")]
