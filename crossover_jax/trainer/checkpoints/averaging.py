"""Reads one model from a checkpoint: the mean of its workers, or one of them. The optimizer's state is not read.

It averages in chunks, so it needs memory for one float32 model plus less than 1 GiB, for any number of workers.
A checkpoint with larger chunks needs more, for a few of them. So does an algorithm with its own `model`, whose
inputs are loaded for all workers onto one device.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import crossover_jax as cj
from crossover_jax._base.leaves import flatten, travels, widened
from crossover_jax._jaxpr.reading import open_jaxpr
from crossover_jax.algorithms.algorithm import identity_model
from crossover_jax.algorithms.push_sum import PushSumState
from crossover_jax.costs.traced import trace_worker
from crossover_jax.trainer.checkpoints.pieces import Box, StoredLeaves, blocks
from crossover_jax.trainer.core.step import TrainState

PyTree = Any
SHARED_WEIGHTS = "algorithm/slow"  # in the names of a checkpoint's leaves
ALIGNMENT = 64  # bytes; JAX on CPU uses a numpy array with this alignment without copying it


class Model(NamedTuple):
    """One model's parameters and state, as numpy arrays."""

    params: PyTree
    state: PyTree
    consensus_distance: float  # of the workers that were read


class StoredModels:
    """The workers' models in a checkpoint, as their algorithm's `model` gives them.

    Args:
      leaves: the reader of the checkpoint's arrays.
      num_workers: the number of workers that the checkpoint stores.
      shapes: the shapes of one worker's state. Its `algorithm` is read only as far as `model` needs it.
      algorithm: None if the parameters are the model.
      is_built_in: whether the algorithm is built in. If so, a push-sum weight is known to apply to all leaves.
      takes_shared_weights: whether to return DiLoCo's slow weights instead of the mean of the parameters.
    """

    def __init__(
        self,
        leaves: StoredLeaves,
        num_workers: int,
        shapes: TrainState,
        algorithm: cj.Algorithm | None = None,
        *,
        is_built_in: bool = False,
        takes_shared_weights: bool = False,
    ):
        self.num_workers = num_workers
        self.shapes = shapes
        self._leaves = leaves
        self._takes_shared_weights = takes_shared_weights
        names, _, treedef = flatten(shapes)
        self._names = treedef.unflatten(map(leaves.recorded_name, names))
        self._weights: np.ndarray | None = None  # of push-sum, one for each worker
        self._computed: dict[str, np.ndarray] = {}  # all workers' models, if they cannot be read in pieces
        if algorithm is None or algorithm.model is identity_model:
            return
        if is_built_in and isinstance(shapes.algorithm, PushSumState) and shapes.algorithm.weights.shape[0] == 1:
            self._weights = leaves.whole(self._names.algorithm.weights)[:, 0].diagonal()
        else:
            self._computed = self._compute_models(algorithm)

    def read(self, worker: int | None = None, *, dtype: Any = None, with_distance: bool = True) -> Model:
        """Read the model of `worker`, or the workers' mean. Real parameters get `dtype`, if one is given.

        `with_distance=False` skips the consensus distance. Leaves whose checksums were verified by an earlier call are
        then read for `worker` alone.
        """
        names, treedef = jax.tree.flatten(self._names.params)
        params = []
        squared_distance = 0.0
        for name in names:
            like = self._leaves.shape(name)
            keeps_dtype = dtype is None or like.dtype.kind == "c"
            leaf = _aligned_empty(like.shape, like.dtype if keeps_dtype else np.dtype(dtype))
            with np.errstate(all="ignore"):  # corrupt values are detected only after a leaf's last chunk
                if worker is None or with_distance:
                    squared_distance += self._average_into(leaf, name)
                if worker is not None:
                    for _, box, piece in self._pieces(name, worker):
                        leaf[box] = piece
                elif self._takes_shared_weights and travels(leaf):
                    for _, box, piece in self._leaves.pieces(SHARED_WEIGHTS + name.removeprefix("params"), 0):
                        leaf[box] = piece
            if leaf.dtype != like.dtype and not all(np.isfinite(leaf[block]).all() for block in blocks(leaf.shape)):
                raise ValueError(f"`--dtype` must have the range of {name}, got {leaf.dtype}: take a wider one.")
            params.append(leaf)
        states = jax.tree.map(self._leaves.whole, self._names.model_state)
        state = cj.mean_over_workers(states) if worker is None else jax.tree.map(lambda x: x[worker, ...], states)
        return Model(treedef.unflatten(params), jax.device_get(state), math.sqrt(max(squared_distance, 0.0)))

    def _average_into(self, leaf: np.ndarray, name: str) -> float:
        """Write the workers' mean of a parameter into `leaf`, and return their mean squared distance to it.

        It sums differences to the first worker. So the mean of equal workers is exact, and a small distance is not lost
        to floating-point cancellation between large weights.
        """
        squares = 0.0
        first = total = np.zeros(())
        for worker, box, piece in self._pieces(name):
            if worker == 0:
                first = piece.astype(widened(piece.dtype), copy=False)
                total = np.zeros(first.shape, first.dtype)
            else:
                for block in blocks(piece.shape):
                    difference = piece[block].astype(first.dtype) - first[block]
                    total[block] += difference
                    squares += _squared_norm(difference) / self.num_workers
            if worker == self.num_workers - 1:
                total /= self.num_workers
                squares -= sum(_squared_norm(total[block]) for block in blocks(total.shape))
                total += first
                leaf[box] = total
        return squares

    def _pieces(self, name: str, only: int | None = None) -> Iterator[tuple[int, Box, np.ndarray]]:
        """Yield `(worker, slices, values)` for each chunk of a parameter, as `algorithm.model` gives it."""
        if self._computed:
            for worker in range(self.num_workers) if only is None else [only]:
                yield worker, (), self._computed[name][worker, ...]
            return
        for worker, box, piece in self._leaves.pieces(name, only):
            yield worker, box, piece if self._weights is None else np.asarray(piece / self._weights[worker])

    def _compute_models(self, algorithm: cj.Algorithm) -> dict[str, np.ndarray]:
        """Run `algorithm.model` on all workers at once, since it may communicate. Only leaves that it uses are read."""
        arguments = self.shapes.params, self.shapes.algorithm
        shapes, treedef = jax.tree.flatten(arguments)
        names = jax.tree.leaves((self._names.params, self._names.algorithm))
        jaxpr = open_jaxpr(trace_worker(algorithm.model, *arguments, axes={"worker": self.num_workers}))
        used = {id(var) for equation in jaxpr.eqns for var in equation.invars} | set(map(id, jaxpr.outvars))
        needed = {
            name: self._leaves.whole(name) for name, var in zip(names, jaxpr.invars, strict=True) if id(var) in used
        }

        def model(leaves: dict[str, jax.Array]) -> PyTree:
            filled = (leaves.get(name, jnp.zeros_like(like)) for name, like in zip(names, shapes, strict=True))
            return algorithm.model(*treedef.unflatten(filled))

        models = jax.device_get(cj.per_worker(model, self.num_workers, donate=False)(needed))
        return dict(zip(jax.tree.leaves(self._names.params), jax.tree.leaves(models), strict=True))


def _squared_norm(x: np.ndarray) -> float:
    return float(np.square(np.abs(x)).sum())


def _aligned_empty(shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """Allocate an uninitialized array that is aligned, so that a CPU device takes it without a copy."""
    size = math.prod(shape) * dtype.itemsize
    buffer = np.empty(size + ALIGNMENT, np.uint8)
    start = -buffer.ctypes.data % ALIGNMENT
    return buffer[start : start + size].view(dtype).reshape(shape)
