"""The Muon optimizer for any model: orthogonalized updates for hidden matrices, and AdamW for all other weights.

A weight's role, from `weight_roles`, says whether it is a hidden matrix, and which axes are its inputs and outputs.
"""

import math
from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from crossover_jax._base.checks import at_least, warn_caller
from crossover_jax._base.leaves import PyTree, drop_static_leaves, flatten, travels
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.adam import scale_by_gossip_adam
from crossover_jax.algorithms.masked_variables import adapt_to_tunix
from crossover_jax.algorithms.orthogonalization import orthogonalize
from crossover_jax.algorithms.roles import MATRIX_KINDS, Role, Roles, check_roles, decay_mask, get_role, map_roles
from crossover_jax.algorithms.step_length import lengthen_steps

ADAM_RMS = 0.2  # the usual root mean square of AdamW's steps, at a learning rate of 1
# By default, learning rate × model width = `RATE_TIMES_WIDTH`, and learning rate × weight decay × steps =
# `TOTAL_DECAY`.
RATE_TIMES_WIDTH = 1.25
TOTAL_DECAY = 1.5
HIGHEST_RATE = 0.02
HIGHEST_DECAY = 0.3
MOST_GOSSIP_WORKERS = 32  # the learning rate stops growing here, since it was not measured with more workers
NO_MATRIX_MESSAGE = (
    "`roles` has no hidden matrix among the trained weights, so Muon leaves them all to AdamW: if the model has one, "
    "pass `overrides={NAME: 'matrix'}` to `weight_roles`."
)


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
    """Create an optimizer that uses Muon for hidden matrices, and Nesterov AdamW for embeddings, heads and the rest.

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

    `init` raises `ValueError` for a leaf without a role that fits it, and `update` for a state of other roles. A
    warning says if no leaf is a hidden matrix.
    References: Jordan et al., Muon, 2024; Liu et al., Muon is Scalable for LLM Training, arXiv:2502.16982.

    >>> from crossover_jax import diloco, weight_roles
    >>> params, x = {"hidden": np.ones((4, 4), "f4"), "head": np.ones((4, 2), "f4")}, np.ones((8, 4), "f4")
    >>> roles = weight_roles(lambda params, x: (x @ params["hidden"] @ params["head"]).sum(), params, x)
    >>> state = diloco(muon(0.01, roles)).init(params)
    """
    check_roles(roles)
    optimizer = unchecked_muon(
        learning_rate, roles, weight_decay=weight_decay, beta=beta, b1=b1, b2=b2, bfloat16=bfloat16
    )
    has_warned = not _has_matrix(roles.values())
    if has_warned:
        warn_caller(NO_MATRIX_MESSAGE)

    def init(params: PyTree) -> optax.OptState:
        state, weights = optimizer.init(params), _pair_with_roles(params, roles)
        if weights and not has_warned and not _has_matrix([role for _, role in weights]):  # the matrices are frozen
            warn_caller(NO_MATRIX_MESSAGE)
        if problem := _detect_worker_axis(weights):
            raise ValueError(problem)
        return state

    def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> tuple[PyTree, optax.OptState]:
        _check_state(state, updates, roles)
        return optimizer.update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(init, update)


def _check_state(state: Any, updates: PyTree, roles: Roles) -> None:
    """Raise `ValueError` if a restored state divides the weights between Muon and AdamW differently than `roles`."""
    muon_names = set(flatten(state[0].inner_states["muon"].inner_state[0].trace)[0])
    for name, leaf in zip(*flatten(updates)[:2], strict=True):
        if (get_role(name, leaf, roles).kind == "matrix") != (name in muon_names):
            raise ValueError(
                f"`roles` must be those that the state began with, got {roles[name][0]!r} for {name!r}, which has "
                f"{'Muon' if name in muon_names else 'AdamW'}'s moments: give such weights their former roles by the "
                "`overrides` of `weight_roles`."
            )


def unchecked_muon(
    learning_rate: float | jax.Array | optax.Schedule,
    roles: Roles,
    *,
    weight_decay: float,
    beta: float,
    b2: float,
    bfloat16: bool,
    b1: float = 0.9,
    gossip_workers: int = 1,
) -> optax.GradientTransformationExtraArgs:
    """Create `muon` without its warnings, for a caller that tells its user which weights are matrices.

    With several `gossip_workers`, which must be able to all-reduce, its steps are corrected as in `crossover_muon`.
    """

    def labels(params: PyTree) -> PyTree:
        return map_roles(lambda role, _: "muon" if role.kind == "matrix" else "adam", roles, params)

    def orthogonal_steps(momenta: PyTree, params: PyTree) -> PyTree:
        del params
        names, leaves, treedef = flatten(momenta)
        leaf_roles = [get_role(name, leaf, roles) for name, leaf in zip(names, leaves, strict=True)]
        steps = zip(orthogonalize(leaves, leaf_roles, bfloat16=bfloat16), leaf_roles, strict=True)
        return treedef.unflatten(ADAM_RMS * math.sqrt(max(_matrix_shape(x, role))) * x for x, role in steps)

    for_matrices = [optax.trace(beta, nesterov=True), optax.stateless(orthogonal_steps)]
    adam = optax.scale_by_adam(b1, b2, nesterov=True)
    if gossip_workers > 1:
        for_matrices.append(lengthen_steps())
        adam = scale_by_gossip_adam(gossip_workers, b1, b2, nesterov=True)
    optimizer = optax.chain(
        adapt_to_tunix(optax.partition({"muon": optax.chain(*for_matrices), "adam": adam}, labels)),
        optax.add_decayed_weights(weight_decay, mask=decay_mask(roles)),
        optax.scale_by_learning_rate(learning_rate),
    )
    return with_standard_promotion(optimizer)


def muon_defaults(
    params: PyTree, roles: Roles, num_steps: int, learning_rate: float | None = None, *, gossip_workers: int = 1
) -> MuonDefaults:
    """Return the peak learning rate and the weight decay of `muon` for training from scratch, to two digits.

    The rate is 1.25 / width, at most 0.02. The width is the shorter side of the hidden matrix in which the median
    weight lies. The decay is 1.5 / (rate × steps), at most 0.3, so that runs of any length forget as much. Under
    gossip, the rate is multiplied by the square root of the number of workers, of which at most 32 count.

    Args:
      params: one worker's weights, or their shapes.
      roles: from `weight_roles`.
      num_steps: of the run.
      learning_rate: if given, only the weight decay is derived.
      gossip_workers: how many workers gossip at every step. Leave it at 1 for `allreduce_sgd` and outer steps.

    Returns:
      `(learning_rate, weight_decay)`, as Python floats.

    Raises `ValueError` if the roles are those of another tree, or if the leaves have a leading axis of workers. A
    warning says if no leaf is a hidden matrix.

    >>> muon_defaults({"w": np.ones((128, 512))}, {"w": Role("matrix", (0,), (1,))}, num_steps=2000)
    MuonDefaults(learning_rate=0.0098, weight_decay=0.077)
    """
    at_least(1, num_steps=num_steps, gossip_workers=gossip_workers)
    check_roles(roles)
    if learning_rate is None:
        weights = _pair_with_roles(params, roles)
        if not _has_matrix([role for _, role in weights]):
            for name, leaf in zip(*flatten(drop_static_leaves(params))[:2], strict=True):
                if travels(leaf):
                    get_role(name, leaf, roles)  # raises if the roles belong to another parameter tree
            warn_caller(f"{NO_MATRIX_MESSAGE} The learning rate {HIGHEST_RATE} does not follow from its width.")
        if problem := _detect_worker_axis(weights):
            raise ValueError(problem)
        learning_rate = default_rate(params, roles, gossip_workers)
    weight_decay = TOTAL_DECAY / max(learning_rate * num_steps, TOTAL_DECAY / HIGHEST_DECAY)
    return MuonDefaults(learning_rate, _round_to_two_digits(weight_decay))


def default_rate(params: PyTree, roles: Roles, gossip_workers: int = 1) -> float:
    """Derive Muon's peak learning rate from the model's width, without the checks of `muon_defaults`."""
    widths_and_sizes = sorted(
        (min(_matrix_shape(x, role)), x.size) for x, role in _pair_with_roles(params, roles) if role.kind == "matrix"
    )
    if not widths_and_sizes:
        return HIGHEST_RATE
    cumulative_sizes = np.cumsum([size for _, size in widths_and_sizes])
    width, _ = widths_and_sizes[np.searchsorted(cumulative_sizes, cumulative_sizes[-1] / 2)]
    # Each gossiping worker orthogonalizes its own noisy momentum, so the mean of n steps is up to √n times too short.
    gossip_factor = math.sqrt(min(gossip_workers, MOST_GOSSIP_WORKERS))
    return _round_to_two_digits(min(RATE_TIMES_WIDTH / width, HIGHEST_RATE) * gossip_factor)


def _pair_with_roles(params: PyTree, roles: Roles) -> list[tuple[Any, Role]]:
    """Return `(leaf, role)` for each leaf that has a role. Raises `ValueError` for one that does not fit."""
    names, leaves, _ = flatten(params)
    return [(x, get_role(name, x, roles)) for name, x in zip(names, leaves, strict=True) if name in roles]


def _has_matrix(roles: Collection[Role]) -> bool:
    return any(kind == "matrix" for kind, *_ in roles)


def _detect_worker_axis(weights: Collection[tuple[Any, Role]]) -> str | None:
    """Return an error message if the weights seem to have a leading axis of workers, else None.

    That is assumed if all leaves have the same leading size, and no matrix's role includes the matrix's last axis.
    """
    matrices = [(x, role) for x, role in weights if role.kind in MATRIX_KINDS]
    is_shifted = all(np.ndim(x) - 1 not in (*role.inputs, *role.outputs) for x, role in matrices)
    if not matrices or not is_shifted or len({np.shape(x)[:1] for x, _ in weights}) > 1:
        return None
    return (
        f"`params` must be one worker's, got shapes such as {np.shape(matrices[0][0])} for {matrices[0][1]}, with a "
        "leading axis of workers: pass the weights that `weight_roles` got, before `copies`."
    )


def _matrix_shape(leaf: jax.Array, role: Role) -> tuple[int, int]:
    """Return the number of inputs and of outputs of each matrix in a leaf."""
    return math.prod(leaf.shape[axis] for axis in role.inputs), math.prod(leaf.shape[axis] for axis in role.outputs)


def _round_to_two_digits(value: float) -> float:
    return float(f"{value:.2g}")
