"""The initial weights that all islands share, against which gossip sends weight deltas."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax._base.checksum import checksum_of_words
from crossover_jax._base.leaves import PyTree, flatten, travels
from crossover_jax.islands.protocol.layout import digest


class Reference(NamedTuple):
    """The initial weights: an array for each exchanged leaf, or None where the leaf is sent in full, not as a delta."""

    leaves: list[Any]
    digest: str  # of the values, whatever their dtypes; empty without any
    largest: float  # the largest magnitude in all leaves


def make_reference(
    tree: PyTree, names: Sequence[str], shapes: Sequence[tuple[int, ...]], *, is_seeded: bool = False
) -> Reference:
    """Copy and hash the initial weights, so the caller may donate its own. Raises `ValueError` if they are invalid.

    Numbers drawn from a seed may differ in their last bits between kinds of devices. That does no harm, because an
    exchange conserves the islands' sum even if their references differ. So with `is_seeded`, only the signs and the
    largest magnitude are hashed.
    """
    given = {name: leaf for name, leaf in zip(*flatten(tree)[:2], strict=True) if _is_float_array(leaf)}
    expected = dict(zip(names, shapes, strict=True))
    for name, leaf in given.items():
        if leaf.shape != expected.get(name):
            raise ValueError(
                f"`reference` must have the names and shapes of `like`, got {name!r} of shape {leaf.shape}, where "
                f"`like` has {expected.get(name, 'no such leaf')}."
            )
    if not given:
        return Reference([None] * len(names), "", 0.0)
    copies = {name: jnp.array(leaf) for name, leaf in given.items()}
    largest = max_magnitude(list(copies.values()))
    if not np.isfinite(largest):
        raise ValueError(f"`reference` must be finite, got a magnitude of {largest}.")
    if is_seeded:
        identity = [f"{largest:.3g}", *sorted((name, int(_checksum(jnp.sign(leaf)))) for name, leaf in copies.items())]
    else:
        identity = sorted((name, int(_checksum(leaf))) for name, leaf in copies.items())
    return Reference([copies.get(name) for name in names], digest(identity), largest)


def max_magnitude(leaves: Sequence[Any]) -> float:
    """Return the largest magnitude in all leaves, or NaN. It goes leaf by leaf, so equal shapes share a program."""
    return float(np.max([float(_leaf_max_magnitude(leaf)) for leaf in leaves]))


def _is_float_array(leaf: Any) -> bool:
    return hasattr(leaf, "dtype") and travels(leaf)


@jax.jit
def _leaf_max_magnitude(leaf: jax.Array) -> jax.Array:
    # XLA:CPU's maximum of a large array may skip a NaN.
    return jnp.where(jnp.isnan(leaf).any(), jnp.nan, jnp.max(jnp.abs(leaf), initial=0))


@jax.jit
def _checksum(leaf: jax.Array) -> jax.Array:
    return checksum_of_words(lax.bitcast_convert_type(jnp.real(leaf).astype(jnp.float32), jnp.uint32))
