"""IsoLoCo (arXiv:2607.03011): DiLoCo whose outer step first gives each matrix of the mean change equal singular values.

    crossover-jax train --config=lm --algorithm=examples/algorithms/isoloco.py:isoloco

`cj.diloco` averages first, so its outer optimizer can be any optax transformation. The authors' own setting for 178
million parameters is `every=30`, `learning_rate=1.8` and `momentum=0.8`, without quantization.
"""

import re

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj


def isotropic(path, change):
    """U S Vᵀ becomes mean(S) U Vᵀ, for a matrix or for each of a stack of them. Vectors and filters stay."""
    is_stacked_vector = re.search("norm|bias|scale", jax.tree_util.keystr(path))
    if change.ndim not in (2, 3) or is_stacked_vector:
        return change
    left, singular_values, right = jnp.linalg.svd(change.astype(jnp.float32), full_matrices=False)
    return (singular_values.mean(-1)[..., None, None] * (left @ right)).astype(change.dtype)


def isoloco(optimizer, specs=None, every=10, learning_rate=1.0, momentum=0.7, wire="int8"):
    equalize = optax.stateless(lambda changes, params: jax.tree.map_with_path(isotropic, changes))
    outer_optimizer = optax.chain(equalize, optax.sgd(learning_rate, momentum, nesterov=True))
    return cj.diloco(optimizer, outer_optimizer, every, wire=wire, specs=specs)
