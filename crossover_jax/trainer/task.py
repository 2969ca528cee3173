"""What the trainer trains: a model, its loss and its data. The trainer's own models are tasks like a user's."""

import dataclasses
import pathlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp

from crossover_jax._base.leaves import flatten

PyTree = Any


class Variables(NamedTuple):
    """The arrays of one worker's model."""

    params: PyTree  # trained by the optimizer, and exchanged
    state: PyTree = None  # changed by the model itself, as BatchNorm's statistics are; each worker keeps its own
    frozen: PyTree = None  # `Task.frozen`, on the devices


class Loss(NamedTuple):
    """The unreduced loss of a batch, so that the trainer can weight examples and mask out padding."""

    value: jax.Array  # `[examples]`, or `[examples, ...]` for several terms of each, such as tokens
    weight: jax.Array | None = None  # of each term, 0 for one that does not count; None: all count alike
    metrics: Mapping[str, jax.Array] | None = None  # each of the shape of `value`; reported as weighted means
    # The new `Variables.state`, or None if it is unchanged. A loss that also changes parameters, as by weight clipping,
    # returns `Variables` with the changed parameters and the state. The optimizer's update is added to those
    # parameters.
    state: PyTree = None


class LossFunction(Protocol):
    def __call__(self, variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        """Compute the loss of each example in a batch.

        `key` differs between workers and steps in training, and is the same in every evaluation.

        A bare array is taken as `Loss.value`. Collectives over the axis "worker" reach all workers in training.
        """


class Trained(NamedTuple):
    """What `Task.export` is given."""

    variables: Variables  # numpy arrays
    folder: pathlib.Path  # local and empty
    summary: str  # Markdown for a model card: how the model was trained, and how good it is
    merge: bool  # --merge
    dtype: str | None = None  # --dtype; the parameters have it already, unless they are to be merged


@dataclasses.dataclass(frozen=True, kw_only=True)
class Task:
    """A model, its loss and its data, for `crossover-jax train --task=FILE:FUNCTION`.

    `init`, `loss`, `train_data` and `eval_data` are required.

    Attributes:
      init: makes the initial parameters, or `Variables` with parameters and state, from a random key. It is traced.
      loss: `loss(variables, batch, key=key, train=train)`. A batch is its examples stacked along a new first axis.
      train_data: columns with one row per example (a dict, tuple or dataclass of arrays, a data frame); anything with
        `len` and indexing, such as a data set of grain, `datasets` or torch; or a stream: an iterable, or a function
        that yields examples, from number `start` on if it has that argument. All examples must have the same shapes.
      eval_data: held-out data in any of the same forms. A stream must be finite.
      preprocess: `preprocess(example, rng)` makes arrays of an example, on the host. `rng` is a
        `numpy.random.Generator` for augmentation, the same again after a resume; it is None in evaluation.
      pretrained: `Variables` whose leaves replace those that `init` makes under the same names. Others may be missing,
        such as a new head. A leaf is an array, or anything with `shape`, `dtype` and indexing by slices: each process
        reads only what its devices hold.
      frozen: leaves as in `pretrained` that are never trained, sent or saved, such as the base model of adapters. Each
        device holds one copy.
      frozen_digest: identifies `frozen` in checkpoints. None: a digest of all its bytes.
      specs: how a worker of several devices shards `params` and `frozen`: `Variables` of PartitionSpecs over the axes
        "fsdp" (or "data", "dp") and "tensor" (or "model", "tp"). None: large leaves are sharded over "fsdp".
      axes: what other axis names in the loss or in `specs` stand for: "worker", "fsdp", "tensor" or None. A collective
        over any but "worker" stays inside the worker, whose whole batch the loss sees.
      couples_examples: whether an example's loss or metrics may depend on its batch, as a contrastive loss does. Then
        evaluation neither splits nor pads the batches of `config.eval_batch_size`. None: read from the loss's trace.
      writes_params: whether the loss returns changed parameters, by which even the workers of AllReduce come to differ.
        The trainer reads it from the loss's trace.
      roles: how Muon and weight decay treat each parameter, as `overrides` of `weight_roles`. None: inferred from use.
      mean_weight: the mean over `train_data` of an example's summed `Loss.weight`. Each worker divides its summed loss
        by this constant times its examples, so the mean gradient weighs all terms alike. None: estimated from a sample.
      unit: what `Loss.weight` counts, such as "token"; rows then have `tokens_per_second`.
      scores: further metrics for an evaluation's row, such as a perplexity, from its mean loss and metrics by name.
      best: the metric or score that selects the best checkpoint. Higher is better; with a leading "-", lower is.
      classes: the names of the model's outputs, in order.
      label: the name of an example's class, or its index in a tuple, by which `config.dataset.partition` splits.
      export: writes the files of `crossover-jax export`. None: the variables as an orbax checkpoint, and a model card.
    """

    init: Callable[[jax.Array], Variables | PyTree]
    loss: LossFunction
    train_data: Any
    eval_data: Any
    preprocess: Callable[[Any, Any], PyTree] | None = None
    pretrained: Variables | None = None
    frozen: PyTree = None
    frozen_digest: str | None = None
    specs: Variables | None = None
    axes: Mapping[str, str | None] | None = None
    couples_examples: bool | None = None
    writes_params: bool = False
    roles: Mapping[str, Any] | None = None
    mean_weight: float | None = None
    unit: str | None = None
    scores: Callable[[Mapping[str, float]], Mapping[str, float]] | None = None
    best: str = "-loss"
    classes: Sequence[str] = ()
    label: str | int = "label"
    export: Callable[[Trained], None] | None = None

    def specs_for(self, *, fsdp: int, tensor: int) -> Variables | None:
        """Return the PartitionSpecs for these axis sizes, which may have been chosen after the task was made."""
        del fsdp, tensor
        return self.specs

    @property
    def language_model(self) -> Any:
        """Return the `LanguageModel` of a task that `language_task` made, else None."""
        return None

    def with_language_model(self, model: Any, *, has_chats: bool) -> "Task":
        """Return a task that has a `language_model` with another one, which it exports as trained on chats or not."""
        raise NotImplementedError


def get_language_model(task: Task | None) -> Any:
    return None if task is None else task.language_model


def by_name(tree: PyTree) -> dict[str, Any]:
    """Return the leaves of a tree by their paths.

    >>> by_name(Variables({"head": {"bias": 0.0}}))
    {'params/head/bias': 0.0}
    """
    names, leaves, _ = flatten(tree)
    return dict(zip(names, leaves, strict=True))


def replace_leaves(tree: PyTree, given: Mapping[str, Any]) -> PyTree:
    """Replace the leaves that are `given` by path, keeping the tree's dtypes."""
    if not given:
        return tree
    names, leaves, treedef = flatten(tree)
    return treedef.unflatten(
        jnp.asarray(given.get(name, leaf), jnp.result_type(leaf)) for name, leaf in zip(names, leaves, strict=True)
    )
