"""Estimates the factor by which clipping and the optimizer scale an island's gradients down.

With Adam or clipping, a site (the islands that share a dataset) with large gradients steps no further than a site with
small ones. Training would then converge near the median of the sites' optima, and not where their gradients cancel. To
compensate, an island's averaging weight is multiplied by this factor.
"""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax.algorithms.adam import ScaleByGossipAdamState
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.optimizers import optimizer_definition

PyTree = Any
DECAY = 0.9  # of the moving average of the gradient norm


class Normalization:
    """Tracks the factor by which clipping and the optimizer scale gradients down.

    One `factor` for the whole model: exact for a single parameter, and an average for many.
    """

    def __init__(self, config: Plan):
        self.factor = 1.0
        self._divisor = optimizer_definition(config).divisor
        self._clip_norm = config.clip_norm or math.inf
        self._b2 = config[config.optimizer].get("b2")
        self._num_islands = config.num_workers
        self._norm: float | None = None

    @property
    def is_measured(self) -> bool:
        """Whether a finite gradient norm has been recorded yet."""
        return self._norm is not None

    def update(self, optimizer_state: PyTree, gradient_norm: jax.Array) -> None:
        """Re-estimate by how much clipping and the optimizer scale gradients down, after a step.

        All processes must call this.
        """
        norm = float(np.mean(processes.fetch(gradient_norm)))
        if not math.isfinite(norm):  # the optimizer has skipped this step
            return
        self._norm = norm if self._norm is None else DECAY * self._norm + (1 - DECAY) * norm
        factor = max(1.0, self._norm / self._clip_norm)
        if self._divisor == "norm":
            factor = self._norm
        elif self._divisor == "second moment":
            (moments,) = filter(_is_adam, jax.tree.leaves(optimizer_state, is_leaf=_is_adam))
            factor *= float(np.mean(processes.fetch(_denominator(moments, self._b2, self._num_islands))))
        if 0 < factor < math.inf:
            self.factor = factor


def _is_adam(node: Any) -> bool:
    return isinstance(node, optax.ScaleByAdamState | ScaleByGossipAdamState)


@partial(jax.jit, static_argnums=(1, 2))
def _denominator(moments: Any, b2: float, num_islands: int) -> jax.Array:
    """Compute the norm of Adam's denominator, the root of its bias-corrected second moment."""
    squares = [jnp.sum(jnp.real(nu), dtype=jnp.float32) for nu in jax.tree.leaves(moments.nu)]
    total = sum(squares)
    # Gossip Adam keeps the signal part of the second moment, and divides the noise part by the number of islands.
    if isinstance(moments, ScaleByGossipAdamState):
        leaves = jax.tree.leaves(moments.nu, is_leaf=lambda leaf: leaf is None)
        signals = [signal for signal, leaf in zip(moments.signal, leaves, strict=True) if leaf is not None]
        signal = sum(jnp.clip(signal, 0, square) for signal, square in zip(signals, squares, strict=True))
        total = total / num_islands + (1 - 1 / num_islands) * signal
    return jnp.sqrt(total / (1 - b2**moments.count))
