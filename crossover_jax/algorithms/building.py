"""Builds the algorithm that an `Exchange` describes, for the one call, for `plan`'s advice and for the trainer."""

from typing import Any

import optax
from jax.typing import DTypeLike

from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.algorithm import Algorithm, Optimizer, mix_after, mix_relative
from crossover_jax.algorithms.default import default_algorithm
from crossover_jax.algorithms.default_step import Options
from crossover_jax.algorithms.diloco import diloco
from crossover_jax.algorithms.low_rank_mean import with_low_rank_mean
from crossover_jax.algorithms.outer_steps import outer
from crossover_jax.algorithms.presets import allreduce_sgd, crossover, crossover_sgd, take_hops
from crossover_jax.algorithms.sharing import sharing_over
from crossover_jax.costs.advice import Advice
from crossover_jax.costs.description import Exchange
from crossover_jax.exchange.mixing import repeat
from crossover_jax.exchange.packing import Leaves


def advised(
    optimizer: Optimizer, advice: Advice | Exchange, *, axis: str | None = None, specs: PyTree = None
) -> Algorithm:
    """Build the algorithm that `plan.recommend` advises, or that a `plan.Exchange` describes.

    AllReduce always blocks here; only the trainer overlaps it. Outer steps by gossip take SGD with a rate of 0.7 and
    Nesterov's momentum of 0.5.

    >>> from crossover_jax.costs import plan
    >>> advice = plan.recommend(25.6e6, 8, compute=0.2, link=plan.Link(100e6 / 8, 1e-4))
    >>> algorithm = advised(optax.adam(1e-4), advice)
    """
    return build_exchange(optimizer, advice.exchange if isinstance(advice, Advice) else advice, axis=axis, specs=specs)


def build_exchange(
    optimizer: Optimizer,
    exchange: Exchange,
    *,
    reference_dtype: DTypeLike | None = None,
    all_pairs: bool | None = None,
    collective: str | None = None,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
    trusts_optimizer: bool = False,
) -> Algorithm:
    """Join an optimizer to an exchange. The options are those of `crossover_sgd`, and one of `Options`."""
    n, wire = exchange.num_workers, exchange.wire
    if exchange.kind == "allreduce":
        return allreduce_sgd(optimizer, axis, specs=specs, wire=wire)
    if exchange.kind == "diloco":
        stream = exchange.stream > 1
        return diloco(optimizer, every=exchange.every, stream=stream, wire=wire or "float32", axis=axis, specs=specs)
    selection: dict[str, Any] = {"axis": axis, "leaves": leaves, "specs": specs}
    if exchange.reference == "following":
        rest = {"all_pairs": all_pairs if exchange.overlap else None, "peers": exchange.peers, "collective": collective}
        options = Options(exchange.overlap, exchange.stream, exchange.rank, wire, **rest, **selection)
        return default_algorithm(optimizer, options._replace(trusts_optimizer=trusts_optimizer))
    optimizer = sharing_over(optimizer, None if exchange.shares_moment else ())
    relative = exchange.reference is not None
    reference_dtype = reference_dtype if relative else None
    deltas: dict[str, Any] = {"relative": relative, "reference_dtype": reference_dtype}
    if exchange.kind == "outer":
        outer_optimizer = optax.sgd(0.7, momentum=0.5, nesterov=True)
        algorithm = outer(optimizer, outer_optimizer, crossover(n, wire=wire, **selection), exchange.every, **deltas)
    elif exchange.overlap:
        form: dict[str, Any] = {"peers": exchange.peers, "stream": exchange.stream, "all_pairs": all_pairs}
        algorithm = crossover_sgd(
            optimizer, n, overlap=True, wire=wire, collective=collective, **form, **deltas, **selection
        )
    else:
        hops = crossover(n, **take_hops(n, exchange.stream), wire=wire, **selection)
        mix = repeat(exchange.peers, hops)
        algorithm = (
            mix_relative(optimizer, mix, reference_dtype=reference_dtype) if relative else mix_after(optimizer, mix)
        )
    return with_low_rank_mean(algorithm, exchange.rank, axis=axis, leaves=leaves)
