"""Builds Muon from the config's keys, and describes which weights it updates."""

from typing import Any

import jax
import optax

import crossover_jax as cj
from crossover_jax.algorithms.muon import unchecked_muon
from crossover_jax.algorithms.roles import MATRIX_KINDS, Roles, match_names
from crossover_jax.trainer.quoting import some_of
from crossover_jax.trainer.task import by_name

PyTree = Any


def make_muon(
    rate: float | jax.Array | optax.Schedule,
    *,
    roles: Roles,
    version: int,
    include: str | None,
    exclude: str | None,
    **keys: Any,
) -> optax.GradientTransformation:
    return unchecked_muon(rate, roles_for_muon(roles, include, exclude), bfloat16=version == 3, **keys)


def roles_for_muon(roles: Roles, include: str | None, exclude: str | None) -> dict[str, cj.Role]:
    """Move matrices between Muon and AdamW by the `include` and `exclude` patterns, and return the new roles.

    Muon updates parameters of the kind "matrix". Excluded matrices get the kind "head", which keeps their weight decay
    but assigns them to AdamW.
    """
    roles = dict(roles)
    for key, patterns, kind in (("include", include, "matrix"), ("exclude", exclude, "head")):
        for pattern in patterns.split(",") if patterns else ():
            for name in match_names(roles, pattern, f"config.muon.{key}"):
                if roles[name].kind in MATRIX_KINDS:
                    roles[name] = roles[name]._replace(kind=kind)
    return roles


def describe(params: PyTree, *, roles: Roles, include: str | None, exclude: str | None, **_: Any) -> str:
    """Return a log line with the number of parameters that Muon updates, and the matrices that it leaves to AdamW."""
    leaves = by_name(params)
    kinds = {name: role.kind for name, role in roles_for_muon(roles, include, exclude).items()}
    num_weights = sum(leaf.size for name, leaf in leaves.items() if kinds[name] == "matrix")
    others = [name for name in leaves if kinds[name] not in ("matrix", "elementwise")]
    return (
        f"note: muon updates {num_weights:,} of "
        f"{sum(leaf.size for leaf in leaves.values()):,} parameters, and AdamW with Nesterov momentum the rest: "
        f"{some_of(others) + ', ' if others else ''}all elementwise weights. --config.roles changes that."
    )
