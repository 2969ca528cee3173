"""What a step must compute, reimplemented in numpy."""

import jax
import numpy as np

from crossover_jax._base.leaves import flatten
from crossover_jax.topology import (
    balanced,
    base,
    complete,
    derangements,
    exponential,
    hypercube,
    latin,
    pull,
    ring,
    symmetric,
)

POOLS = {
    "balanced": lambda n: balanced(n, 4, seed=1),
    "base": base,
    "base2": lambda n: base(n, 2),
    "complete": complete,
    "derangements": lambda n: derangements(n, 4, seed=1),
    "exponential": exponential,
    "exponential2": lambda n: exponential(n, 2),
    "hypercube": hypercube,
    "latin": lambda n: latin(n, max(1, min(4, n - 1)), seed=1),
    "pull": lambda n: pull(n, 3, seed=1),
    "ring": ring,
    "ring_directed": lambda n: ring(n, directed=True),
    "symmetric": lambda n: symmetric(n, 4, slices=2 if n % 2 == 0 else 1, seed=1),
}


def make_test_pool(name, num_workers):
    return POOLS[name](num_workers)


def pool_exists(name, num_workers):
    """Return whether a topology exists for this many workers: a hypercube needs a power of two."""
    return name != "hypercube" or num_workers & (num_workers - 1) == 0


def mix_by_matrices(tree, step, pool, cut, table):
    """Compute one gossip step in float64: multiply each segment, `[workers, ...]`, by its mixing matrix."""
    segments = cut.segment_of(jax.tree.map(lambda x: x[0], tree))
    row = table[step % len(table)].tolist()

    def mix(x, segment):
        mixed = np.array(x, np.float64)
        for s, p in enumerate(row):
            if p >= 0:
                here = segment == s
                mixed[:, here] = pool.matrix(p) @ mixed[:, here]
        return mixed

    return jax.tree.map(mix, jax.tree.map(np.asarray, tree), segments)


def quantize_in_blocks(x, most, starts=()):
    """Quantize messages `[workers, size]` with one scale per 256 values, and a new one at each of `starts`."""
    size = x.shape[1]
    cuts = sorted({*range(256, size, 256), *starts} - {0, size})
    rounded = []
    for block in np.split(np.asarray(x, np.float64), cuts, axis=1):
        scale = np.abs(block).max(1, keepdims=True) / most
        rounded.append(np.rint(block / np.where(scale, scale, 1)) * scale)
    return np.hstack(rounded)


def newton_schulz(matrix):
    """Apply Muon's five Newton-Schulz iterations, as a polynomial of the singular values."""
    left, values, right = np.linalg.svd(np.asarray(matrix, np.complex128 if np.iscomplexobj(matrix) else float), False)
    values = values / (np.linalg.norm(values) + 1e-8)
    for _ in range(5):
        values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
    return (left * values) @ right


def muon_direction(momentum, inputs, outputs):
    """Compute Muon's update of a leaf at a learning rate of 1, one matrix at a time."""
    stacked = [axis for axis in range(momentum.ndim) if axis not in (*inputs, *outputs)]
    moved = np.transpose(momentum, (*stacked, *inputs, *outputs))
    rows, columns = (np.prod([momentum.shape[axis] for axis in side]) for side in (inputs, outputs))
    steps = np.stack([newton_schulz(matrix) for matrix in moved.reshape(-1, rows, columns)]).reshape(moved.shape)
    return 0.2 * np.sqrt(max(rows, columns)) * np.transpose(steps, np.argsort((*stacked, *inputs, *outputs)))


def assert_first_muon_step(optimizer, shapes, table, *, rate, weight_decay):
    """Assert that an optimizer's first update equals that of Muon in numpy.

    `table` has the kind, inputs and outputs of all leaves that are not elementwise, by their names.
    """
    rng = np.random.default_rng(0)
    params, grads = (jax.tree.map(lambda x: rng.normal(size=x.shape).astype(x.dtype), shapes) for _ in range(2))
    updates = jax.jit(lambda grads, params: optimizer.update(grads, optimizer.init(params), params)[0])(grads, params)
    names, leaves, _ = flatten(updates)
    for name, update, weight, grad in zip(names, leaves, jax.tree.leaves(params), jax.tree.leaves(grads), strict=True):
        kind, *axes = table.get(name, ("elementwise",))
        direction = (1 + 0.9 * 0.1 / (1 - 0.9**2)) * np.sign(grad)  # Adam's first, with Nesterov momentum
        if kind == "matrix":
            direction = muon_direction(grad, *axes)
        expected = -rate * (direction + (kind != "elementwise") * weight_decay * weight)
        np.testing.assert_allclose(update, expected, atol=2e-3 * rate, err_msg=name)
