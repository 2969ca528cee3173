"""Rebuilds `optax.contrib.muon` for gossip, from its own orthogonalization. The state has the same paths."""

from typing import Any

import jax
import optax

from crossover_jax._base.leaves import PyTree, is_none
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.adam import ScalarOrSchedule
from crossover_jax.algorithms.step_length import lengthen_steps

NS_COEFFS = (3.4445, -4.7750, 2.0315)


def gossip_muon(
    learning_rate: ScalarOrSchedule,
    dimension_numbers: PyTree,
    options: dict[str, Any],
    decay: optax.GradientTransformation,
    adamw: optax.GradientTransformation,
) -> optax.GradientTransformation:
    """Train the leaves that have `dimension_numbers` by Muon with optax's `options`, and the others by `adamw`."""

    def label(params: PyTree) -> PyTree:
        if dimension_numbers is None:
            return jax.tree.map(lambda x: "muon" if x.ndim == 2 else "adam", params)
        numbers = dimension_numbers(params) if callable(dimension_numbers) else dimension_numbers

        def fill(number: Any, below: PyTree) -> PyTree:
            return jax.tree.map(lambda _: "adam" if number is None else "muon", below)

        return jax.tree.map(fill, numbers, params, is_leaf=lambda x: is_none(x) or _is_dimension_numbers(x))

    directions = _only_matrices(optax.contrib.muon(-1.0, muon_weight_dimension_numbers=dimension_numbers, **options))
    matrices = optax.chain(directions, lengthen_steps(), decay, optax.scale_by_learning_rate(learning_rate))
    return with_standard_promotion(optax.partition({"muon": matrices, "adam": adamw}, label))


def _only_matrices(muon: optax.GradientTransformation) -> optax.GradientTransformation:
    """Keep only the momentum of a Muon that gets no other leaves than its matrices. optax exports no such part."""

    def find_momentum(state: PyTree) -> optax.contrib.MuonState:
        return next(filter(_is_momentum, jax.tree.leaves(state, is_leaf=_is_momentum)))

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
        whole = jax.tree.map(lambda x: state if _is_momentum(x) else x, muon.init(updates), is_leaf=_is_momentum)
        updates, whole = muon.update(updates, whole, params)
        return updates, find_momentum(whole)

    return optax.GradientTransformation(lambda params: find_momentum(muon.init(params)), update)


def _is_momentum(node: Any) -> bool:
    return isinstance(node, optax.contrib.MuonState)


def _is_dimension_numbers(node: Any) -> bool:
    return isinstance(node, optax.contrib.MuonDimensionNumbers)
