"""Builds the Muon of runs from before version 0.7, which classifies weights by their names and shapes.

Muon updates the hidden matrices: all matrices but embeddings and output heads. `chosen_matrices` selects them, and
`**choice` are its arguments `version`, `include` and `exclude`.
"""

import re
from collections.abc import Mapping
from typing import Any

import jax
import optax
from optax.contrib import MuonDimensionNumbers

from crossover_jax._base.leaves import flatten
from crossover_jax.algorithms.roles import match_names

PyTree = Any
Names = tuple[str, ...]  # the path of a leaf
Shapes = Mapping[Names, tuple[int, ...]]

EMBEDDING = re.compile(r".*embed.*|(.*_)?(emb|wte|wpe|pos|token)(_.*)?")
VECTOR = re.compile(r".*(norm|bias|scale).*|b\d*|ln(_.*|\d*)|gamma|beta")  # 2-D if layers are stacked
HEAD = re.compile(r"(.*_)?(head|classifier|logits|readout)(_.*|\d*)")
OUTER_HEAD = re.compile(r"fc|(w_)?(out|output|final|last)(_.*)?")  # heads only at the outermost level
PROJECTIONS_TO_HEADS = ("query", "key", "value")
LARGEST_WINDOW = 16  # the largest kernel size that is taken for a convolution's


def muon(rate: Any, *, beta: float, b2: float, weight_decay: float, **choice: Any) -> optax.GradientTransformation:
    """Build Muon with weight decay for a run from before version 0.7."""
    # Weight decay applies to `matrices`; optax' own would also decay the scales of normalisation.
    decay = optax.add_decayed_weights(weight_decay, mask=matrices)
    return optax.chain(unit_steps(beta, b2, **choice), optax.scale(-1.0), decay, optax.scale_by_learning_rate(rate))


def matrices(params: PyTree) -> PyTree:
    """Return a mask of the leaves with two dimensions or more, without biases and normalisation scales.

    >>> import numpy as np
    >>> matrices({"kernel": np.zeros((2, 3)), "bias": np.zeros(3), "norm": np.zeros((4, 3))})
    {'bias': False, 'kernel': True, 'norm': False}
    """

    def is_matrix(path: tuple, x: jax.Array) -> bool:
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        # In scanned layers, biases and scales have two axes too: [layers, width].
        return x.ndim > 1 and not name.endswith(("norm", "bias", "scale"))

    return jax.tree_util.tree_map_with_path(is_matrix, params)


def unit_steps(beta: float, b2: float, **choice: Any) -> optax.GradientTransformation:
    """Build optax's Muon at a learning rate of 1, with AdamW for all parameters but the hidden matrices.

    Its steps are scaled to the length of AdamW's (arXiv:2502.16982), so that one learning rate fits both.
    """

    def muon_for(params: PyTree) -> optax.GradientTransformation:
        # Classify the whole model once. optax would call a function again with only Muon's leaves.
        axes = chosen_matrices(params, **choice)
        return optax.contrib.muon(
            1.0, beta=beta, adam_b2=b2, muon_weight_dimension_numbers=lambda _: axes, consistent_rms=0.2
        )

    return optax.GradientTransformation(
        lambda params: muon_for(params).init(params),
        lambda updates, state, params=None: muon_for(updates).update(updates, state, params),
    )


def kinds(params: PyTree, version: int, include: str | None, exclude: str | None) -> dict[str, str]:
    """Map each parameter's name to the role ("matrix", "head" or "elementwise") that keeps its old optimizer."""
    shapes = _shapes(params)
    axes = jax.tree.structure(params).flatten_up_to(chosen_matrices(params, version, include, exclude))
    return {
        "/".join(names): "matrix" if muon_axes else "head" if _is_matrix(names, shapes) else "elementwise"
        for names, muon_axes in zip(shapes, axes, strict=True)
    }


def chosen_matrices(params: PyTree, version: int, include: str | None, exclude: str | None) -> PyTree:
    """Select the matrices that Muon updates, by the `version`, `include` and `exclude` of a stored config."""
    if version == 1 and not (include or exclude):
        return matrices_of_layers(params)
    return hidden_matrices(params, include, exclude)


def hidden_matrices(params: PyTree, include: str | None = None, exclude: str | None = None) -> PyTree:
    """Return the input and output axes of each hidden matrix or filter, and None for all other leaves.

    Further leading axes stack layers or experts. `include` and `exclude` are patterns of names, with commas between
    them. Raises `ValueError` for a pattern that matches no parameter.

    >>> import numpy as np
    >>> params = {"conv": np.ones((3, 3, 4, 8)), "dense_1": np.ones((8, 8)), "dense_2": np.ones((8, 2))}
    >>> for name, axes in hidden_matrices(params).items():
    ...     print(name, axes and tuple(axes))
    conv ((0, 1, 2), (3,))
    dense_1 ((0,), (1,))
    dense_2 None
    """
    shapes = _shapes(params)
    hidden = {names for names in shapes if _is_matrix(names, shapes)} - _outer_layers(shapes)
    hidden |= {names for names in _matching(shapes, "include", include) if _is_matrix(names, shapes)}
    hidden -= _matching(shapes, "exclude", exclude)
    return jax.tree.structure(params).unflatten([_axes(names, shapes) if names in hidden else None for names in shapes])


def matrices_of_layers(params: PyTree) -> PyTree:
    """Select only the matrices of a decoder's scanned layers for Muon, as runs before version 0.6 did.

    >>> import numpy as np
    >>> matrices_of_layers({"layers": {"out": np.zeros((2, 4, 8, 32)), "norm": np.zeros((2, 32))}})["layers"]["out"]
    MuonDimensionNumbers(reduction_axis=(1, 2), output_axis=(3,))
    """

    def axes(path: tuple, x: jax.Array) -> MuonDimensionNumbers | None:
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        if not name.startswith("layers/") or x.ndim < 3:
            return None
        # Attention uses two axes, [heads, head size]. They are inputs of "out", and outputs of the other projections.
        first_of_output = x.ndim - 1 if name.endswith("out") else 2
        return MuonDimensionNumbers(tuple(range(1, first_of_output)), tuple(range(first_of_output, x.ndim)))

    return jax.tree_util.tree_map_with_path(axes, params)


def _shapes(params: PyTree) -> Shapes:
    """Map each parameter's path to its shape."""
    names, leaves, _ = flatten(params)
    return {tuple(name.split("/")): leaf.shape for name, leaf in zip(names, leaves, strict=True)}


def _is_matrix(names: Names, shapes: Shapes) -> bool:
    return sum(size > 1 for size in shapes[names]) > 1 and not _path_matches(names[-2:], VECTOR)


def _path_matches(names: Names, pattern: re.Pattern) -> bool:
    """Return whether any component of a parameter's path matches the pattern."""
    return any(pattern.fullmatch(name.lower()) for name in names)


def _layer(names: Names) -> Names:
    """Return the path of a weight's layer, by dropping a generic last name such as `kernel`."""
    return names[:-1] if names[-1] in ("kernel", "weight", "embedding", "w") and len(names) > 1 else names


def _outer_layers(shapes: Shapes) -> set[Names]:
    """Find the embeddings and heads by name. An unnamed head is the last of the outermost dense layers."""
    weights = [names for names, shape in shapes.items() if len(shape) > 1 and not _path_matches(names[-2:], VECTOR)]
    embeddings = {names for names in weights if _path_matches(names[-2:], EMBEDDING)}
    others = [names for names in weights if names not in embeddings]
    outermost = min((len(_layer(names)) for names in weights), default=0)
    outer = [names for names in others if len(_layer(names)) == outermost]
    heads = {names for names in others if _path_matches(names[-2:], HEAD)}
    heads |= {names for names in outer if _path_matches(_layer(names)[-1:], OUTER_HEAD)}
    dense = [names for names in (outer if embeddings else others) if len(shapes[names]) == 2]
    dense = [names for names in dense if not names[-1].lower().startswith("lora")]

    def lateness(names: Names) -> tuple[int, bool, str]:
        """Return a sort key that is largest for the dense layer most likely to be the model's last."""
        feeds_another = any(shapes[other][0] == shapes[names][1] for other in dense if other != names)
        return -len(names), not feeds_another, _in_natural_order(names)

    if dense and not heads:
        heads = {max(dense, key=lateness)}
    return embeddings | heads


def _in_natural_order(names: Names) -> str:
    """Return a sort key that puts `layer2` before `layer10`."""
    return re.sub(r"\d+", lambda number: number[0].zfill(9), "/".join(names))


def _matching(shapes: Shapes, key: str, patterns: str | None) -> set[Names]:
    """Return the paths of the parameters that match any of the patterns."""
    all_names = ["/".join(names) for names in shapes]
    matches = (
        match_names(all_names, pattern, f"config.muon.{key}") for pattern in (patterns or "").split(",") if pattern
    )
    return {tuple(name.split("/")) for names in matches for name in names}


def _axes(names: Names, shapes: Shapes) -> MuonDimensionNumbers:
    """Infer a weight's input and output axes for Muon from its name and shape."""
    shape = shapes[names]
    *block, layer = _layer(names)
    bias = shapes.get((*names[:-1], "bias")) if names[-1] in ("kernel", "weight") else None
    query = (*block, "query", *names[len(block) + 1 :])
    num_inputs = num_outputs = 1
    if names[-1] == "weight" and len(shape) == 4 and shape[2] == shape[3] <= LARGEST_WINDOW:  # as in Equinox
        return MuonDimensionNumbers((1, 2, 3), (0,))
    if layer in PROJECTIONS_TO_HEADS and _has_heads(shape):
        num_outputs = 2
    elif layer == "out" and _has_heads(shapes.get(query, ())):
        num_inputs = 2
    elif bias and bias == (*shape[: len(bias) - 1], shape[-1]):  # the bias's leading axes stack layers
        num_inputs = max(1, len(shape) - len(bias))
    elif len(shape) >= 4 and shape[-4] == shape[-3] <= LARGEST_WINDOW:  # a convolution: [height, width, in, out]
        num_inputs = 3
    elif "conv" in layer.lower():
        num_inputs = len(shape) - 1
    first_output = len(shape) - num_outputs
    inputs = range(first_output - num_inputs, first_output)
    return MuonDimensionNumbers(tuple(inputs), tuple(range(first_output, len(shape))))


def _has_heads(shape: tuple[int, ...]) -> bool:
    """Return whether a shape ends with attention's [width, heads, head size], not [layers, inputs, outputs]."""
    return len(shape) >= 3 and shape[-3] > shape[-2]
