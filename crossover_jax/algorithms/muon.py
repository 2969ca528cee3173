"""Muon for any model: hidden matrices take orthogonal steps, and all other weights those of AdamW."""

import math
from typing import NamedTuple

import jax
import numpy as np
import optax

from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, flatten
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.orthogonalization import orthogonalized
from crossover_jax.algorithms.roles import Role, Roles, decay_mask, map_roles, role_of

ADAM_RMS = 0.2  # the usual root mean square of AdamW's steps, at a learning rate of 1
# The defaults: the rate times the width, and the rate times the decay times the steps.
RATE_TIMES_WIDTH = 1.25
TOTAL_DECAY = 1.5
HIGHEST_RATE = 0.02
HIGHEST_DECAY = 0.3


class MuonDefaults(NamedTuple):
    learning_rate: float  # the peak of a schedule with a warm-up and a decay
    weight_decay: float


def muon(
    learning_rate: float | jax.Array | optax.Schedule,
    roles: Roles,
    *,
    weight_decay: float = 0.0,
    beta: float = 0.95,
    b1: float = 0.9,
    b2: float = 0.99,
    bfloat16: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Muon for each hidden matrix, and AdamW with Nesterov momentum for tables, heads and all other weights.

    m <- β m + g, w <- w − γ (0.2 √max(inputs, outputs) O(g + β m) + λ w), where O is optax's Newton-Schulz iteration.
    The factor gives the steps the length of AdamW's, so a learning rate that suits AdamW suits both parts. Where a
    worker has several devices, each matrix is orthogonalized on one of them.

    Args:
      learning_rate: a number or a schedule. `muon_defaults` gives a peak and a decay for training from scratch.
      roles: from `weight_roles`.
      weight_decay: λ, for the leaves of `decay_mask`.
      beta: decay of Muon's momentum.
      b1: decay of AdamW's first moment.
      b2: decay of AdamW's second moment.
      bfloat16: iterate in bfloat16, not float32, which is faster on TPUs and on GPUs from Ampere on. The state stays.

    Returns:
      An optax optimizer, whose updates have the shapes of one worker's parameters.

    `init` raises `ValueError` for a leaf without a role that fits it.
    References: Jordan et al., Muon, 2024; Liu et al., Muon is Scalable for LLM Training, arXiv:2502.16982.

    >>> from crossover_jax import diloco, weight_roles
    >>> params, x = {"hidden": np.ones((4, 4), "f4"), "head": np.ones((4, 2), "f4")}, np.ones((8, 4), "f4")
    >>> roles = weight_roles(lambda params, x: (x @ params["hidden"] @ params["head"]).sum(), params, x)
    >>> state = diloco(muon(0.01, roles)).init(params)
    """

    def labels(params: PyTree) -> PyTree:
        return map_roles(lambda role, _: "muon" if role.kind == "matrix" else "adam", roles, params)

    def orthogonal_steps(momenta: PyTree, params: PyTree) -> PyTree:
        del params
        names, leaves, treedef = flatten(momenta)
        leaf_roles = [role_of(name, leaf, roles) for name, leaf in zip(names, leaves, strict=True)]
        steps = zip(orthogonalized(leaves, leaf_roles, bfloat16=bfloat16), leaf_roles, strict=True)
        return treedef.unflatten(ADAM_RMS * math.sqrt(max(_sides(x, role))) * x for x, role in steps)

    of_matrices = optax.chain(optax.trace(beta, nesterov=True), optax.stateless(orthogonal_steps))
    optimizer = optax.chain(
        optax.partition({"muon": of_matrices, "adam": optax.scale_by_adam(b1, b2, nesterov=True)}, labels),
        optax.add_decayed_weights(weight_decay, mask=decay_mask(roles)),
        optax.scale_by_learning_rate(learning_rate),
    )
    return with_standard_promotion(optimizer)


def muon_defaults(params: PyTree, roles: Roles, num_steps: int, learning_rate: float | None = None) -> MuonDefaults:
    """The peak learning rate and the weight decay of `muon` for training from scratch, to two digits.

    The rate is 1.25 / width, at most 0.02. The width is the shorter side of the hidden matrix in which the median
    weight lies. The decay is 1.5 / (rate × steps), at most 0.3, so that runs of any length forget as much.

    Args:
      params: one worker's weights, or their shapes.
      roles: from `weight_roles`.
      num_steps: of the run.
      learning_rate: if given, only the weight decay is derived.

    Returns:
      `(learning_rate, weight_decay)`, as Python floats.

    >>> muon_defaults({"w": np.ones((128, 512))}, {"w": Role("matrix", (0,), (1,))}, num_steps=2000)
    MuonDefaults(learning_rate=0.0098, weight_decay=0.077)
    """
    at_least(1, num_steps=num_steps)
    if learning_rate is None:
        learning_rate = _two_digits(min(RATE_TIMES_WIDTH / _width(params, roles), HIGHEST_RATE))
    weight_decay = TOTAL_DECAY / max(learning_rate * num_steps, TOTAL_DECAY / HIGHEST_DECAY)
    return MuonDefaults(learning_rate, _two_digits(weight_decay))


def _width(params: PyTree, roles: Roles) -> int:
    names, leaves, _ = flatten(params)
    matrices = [(x, roles[name]) for name, x in zip(names, leaves, strict=True) if name in roles]
    sizes = sorted((min(_sides(x, role)), x.size) for x, role in matrices if role.kind == "matrix")
    if not sizes:
        return 1
    ends = np.cumsum([size for _, size in sizes])
    return sizes[np.searchsorted(ends, ends[-1] / 2)][0]


def _sides(leaf: jax.Array, role: Role) -> tuple[int, int]:
    """The number of inputs and of outputs of each matrix in a leaf."""
    return math.prod(leaf.shape[axis] for axis in role.inputs), math.prod(leaf.shape[axis] for axis in role.outputs)


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")
