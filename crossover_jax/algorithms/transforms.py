"""The default gossip as one optax transformation, for a training loop of your own.

It is built while the step is traced, when the number of workers is known. Its state does not depend on that number.
"""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import optax
from jax import lax
from jax.typing import DTypeLike

from crossover_jax._base.axes import axis_or_default, check_axis
from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms.adam import Scalar, ScalarOrSchedule, gossip_adamw
from crossover_jax.algorithms.algorithm import Optimizer, as_optax
from crossover_jax.algorithms.building import build_exchange
from crossover_jax.algorithms.damping import with_damping
from crossover_jax.algorithms.normalizing import check_not_normalizing
from crossover_jax.algorithms.optax_muon import NS_COEFFS, gossip_muon
from crossover_jax.algorithms.optimizers import as_optimizer
from crossover_jax.algorithms.wrappers import keeps_params_nonnegative
from crossover_jax.costs.description import GOSSIP_WIRE, default_gossip
from crossover_jax.exchange.packing import Leaves


def crossover_adamw(
    learning_rate: ScalarOrSchedule,
    b1: Scalar = 0.9,
    b2: Scalar = 0.999,
    eps: Scalar = 1e-8,
    eps_root: Scalar = 0.0,
    mu_dtype: DTypeLike | None = None,
    weight_decay: ScalarOrSchedule = 1e-4,
    mask: Callable[[PyTree], PyTree] | PyTree | None = None,
    *,
    nesterov: bool = False,
    overlap: bool = True,
    stream: int | None = None,
    rank: int | None = None,
    wire: str | None = GOSSIP_WIRE,
    all_pairs: bool | None = None,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> optax.GradientTransformationExtraArgs:
    """Create an AdamW whose workers gossip their parameters. It replaces `optax.adamw`, with the same learning rate.

    It is `with_crossover` around `gossip_adamw`, which measures the noise in one worker's gradient and corrects Adam
    for it. Like `optax.adamw`, it may end an `optax.chain` that clips the gradient.

    Args:
      learning_rate: a number or a schedule.
      b1: decay of the first moment.
      b2: decay of the second moment.
      eps: is added to the second moment's root.
      eps_root: is added to the second moment, under the root.
      mu_dtype: the dtype in which the first moment is kept; by default that of the parameters.
      weight_decay: is multiplied by the learning rate.
      mask: which leaves decay, as a tree of booleans or a function of the parameters. None: all.
      nesterov: use Nesterov's momentum, as `optax.nadamw` does.
      overlap: send while the gradient is computed. False needs less memory and ends at a lower loss, but waits.
      stream: 4 sends a quarter of the segments in each step, for a slower link, and costs some more
        steps. None sends all.
      rank: of the low-rank mean. None chooses it from the shapes and the workers. 0 is pure gossip, for links of
        high latency: no all-reduce, and without `stream` three peers beyond eight workers.
      wire: the width of messages: "int4", "int8", "bfloat16" for 16 bits, or "float32" for unrounded weights.
      all_pairs: with `overlap`, True takes the peers that GPUs get, and False those of TPUs, on any device.
      axis: the named axis of the workers; by default that of `per_worker`, or else "worker".
      leaves: chooses what is sent by name, as `lambda name: "lora" in name`. None: all floating-point leaves.
      specs: PartitionSpecs of the parameters, if they are sharded inside a worker.

    Returns:
      An optax optimizer for one worker, as `with_crossover` describes it.

    >>> import crossover_jax as cj, jax, jax.numpy as jnp
    >>> tx, x = cj.crossover_adamw(0.1, weight_decay=0.0), jnp.zeros(())
    >>> def train_step(state, target):
    ...     x, opt_state = state
    ...     updates, opt_state = tx.update(x - target, opt_state, x)
    ...     return optax.apply_updates(x, updates), opt_state
    >>> state, step = cj.copies((x, tx.init(x)), 4), cj.per_worker(train_step, 4)
    >>> for _ in range(200):
    ...     state = step(state, jnp.ones(4))
    >>> round(cj.mean_over_workers(state[0]).item(), 2)
    1.0
    """

    def make_adamw(num_workers: int) -> Optimizer:
        options: dict[str, Any] = {"eps_root": eps_root, "mu_dtype": mu_dtype, "nesterov": nesterov}
        return gossip_adamw(learning_rate, num_workers, b1, b2, eps, weight_decay, mask, **options)

    selection: dict[str, Any] = {"axis": axis, "leaves": leaves, "specs": specs}
    return _add_gossip(make_adamw, overlap, stream, rank, all_pairs, wire, trusts_optimizer=True, **selection)


def crossover_muon(
    learning_rate: ScalarOrSchedule,
    ns_coeffs: tuple[Any, ...] | str = NS_COEFFS,
    ns_steps: int = 5,
    beta: Scalar = 0.95,
    eps: Scalar = 1e-8,
    weight_decay: Scalar = 0.0,
    weight_decay_mask: Callable[[PyTree], PyTree] | PyTree | None = None,
    mu_dtype: DTypeLike | None = None,
    *,
    nesterov: bool = True,
    adaptive: bool = False,
    preconditioning: str = "frobenius",
    adam_b1: Scalar = 0.9,
    adam_b2: Scalar = 0.999,
    adam_eps_root: Scalar = 0.0,
    adam_weight_decay: Scalar = 0.0,
    adam_learning_rate: ScalarOrSchedule | None = None,
    muon_weight_dimension_numbers: Callable[[PyTree], PyTree] | PyTree | None = None,
    consistent_rms: Scalar | None = None,
    overlap: bool = True,
    stream: int | None = None,
    rank: int | None = None,
    wire: str | None = GOSSIP_WIRE,
    all_pairs: bool | None = None,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> optax.GradientTransformationExtraArgs:
    """Create a Muon whose workers gossip their parameters. It replaces `optax.contrib.muon`, with the same rates.

    Each worker orthogonalizes its own noisy momentum, so the mean of their steps is shorter than the plain loop's step.
    This measures by how much, and lengthens each matrix's step by that factor. The other leaves get `gossip_adamw`.

    Args:
      learning_rate: a number or a schedule.
      ns_coeffs: the coefficients of the Newton-Schulz iteration, or the name of optax's preset.
      ns_steps: the number of its iterations.
      beta: decay of the momentum.
      eps: is added to denominators.
      weight_decay: of the matrices. It is multiplied by the learning rate.
      weight_decay_mask: which matrices decay, as a tree of booleans or a function of the parameters. None: all.
      mu_dtype: the dtype in which momenta are kept; by default that of the parameters.
      nesterov: use Nesterov's momentum.
      adaptive: scale each step by the dual norm of its momentum.
      preconditioning: how a matrix is normalized before the iteration, as in optax.
      adam_b1: decay of AdamW's first moment.
      adam_b2: decay of AdamW's second moment.
      adam_eps_root: is added to AdamW's second moment, under the root.
      adam_weight_decay: of the leaves that AdamW trains.
      adam_learning_rate: of those leaves; by default `learning_rate`.
      muon_weight_dimension_numbers: optax's `MuonDimensionNumbers` for each leaf, or None for one that AdamW trains.
        By default Muon trains all leaves with two axes.
      consistent_rms: if given, the root mean square of a matrix's step at a learning rate of 1.
      overlap: send while the gradient is computed. False needs less memory and ends at a lower loss, but waits.
      stream: 4 sends a quarter of the segments in each step, for a slower link, and costs some more
        steps. None sends all.
      rank: of the low-rank mean, at least 1. None chooses it from the shapes and the workers.
      wire: the width of messages: "int4", "int8", "bfloat16" for 16 bits, or "float32" for unrounded weights.
      all_pairs: with `overlap`, True takes the peers that GPUs get, and False those of TPUs, on any device.
      axis: the named axis of the workers; by default that of `per_worker`, or else "worker".
      leaves: chooses what is sent by name, as `lambda name: "lora" in name`. None: all floating-point leaves.
      specs: PartitionSpecs of the parameters, if they are sharded inside a worker.

    Returns:
      An optax optimizer for one worker, as `with_crossover` describes it.

    >>> import crossover_jax as cj, jax.numpy as jnp
    >>> params = {"kernel": jnp.ones((4, 4)), "bias": jnp.zeros(4)}
    >>> state = cj.copies((params, cj.crossover_muon(0.02).init(params)), 8)
    """
    if rank == 0:
        raise ValueError(
            "`rank` must be None or at least 1, got 0: Muon's steps are measured by the all-reduce that this would "
            "leave out. For pure gossip, take `as_optax(crossover_sgd(optax.contrib.muon(...), n))` with a higher rate."
        )
    shared: dict[str, Any] = {"eps": eps, "mu_dtype": mu_dtype, "nesterov": nesterov}
    direction = shared | {"ns_coeffs": ns_coeffs, "ns_steps": ns_steps, "beta": beta, "adaptive": adaptive}
    # Older versions of optax lack these two.
    direction |= {} if preconditioning == "frobenius" else {"preconditioning": preconditioning}
    direction |= {} if consistent_rms is None else {"consistent_rms": consistent_rms}
    adam = shared | {"b1": adam_b1, "b2": adam_b2, "eps_root": adam_eps_root, "weight_decay": adam_weight_decay}
    decay = optax.add_decayed_weights(weight_decay, weight_decay_mask)

    def make_muon(num_workers: int) -> Optimizer:
        adamw = gossip_adamw(learning_rate if adam_learning_rate is None else adam_learning_rate, num_workers, **adam)
        return gossip_muon(learning_rate, muon_weight_dimension_numbers, direction, decay, adamw)

    return _add_gossip(make_muon, overlap, stream, rank, all_pairs, wire=wire, axis=axis, leaves=leaves, specs=specs)


def with_crossover(
    optimizer: Optimizer,
    *,
    overlap: bool = True,
    stream: int | None = None,
    rank: int | None = None,
    wire: str | None = GOSSIP_WIRE,
    all_pairs: bool | None = None,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> optax.GradientTransformationExtraArgs:
    """Wrap an optax optimizer so that its workers exchange their parameters by the default gossip.

    Each segment of the model is averaged in int8 with one peer, on a grid that follows the workers' disagreement.
    From eight workers on, a low-rank mean follows. With `optax.MultiSteps` inside, only the calls that update send.
    These settings may improve between releases; `as_optax(crossover_sgd(...))` fixes them.

    Its updates contain the exchange, so only projections may follow it, and those must. `init` raises `ValueError`
    for an optimizer that normalizes one worker's gradient, such as Adam or Muon, and names its replacement.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      overlap: send while the gradient is computed. False needs less memory and ends at a lower loss, but waits.
      stream: 4 sends a quarter of the segments in each step, for a slower link, and costs some more
        steps. None sends all.
      rank: of the low-rank mean. None chooses it from the shapes and the workers. 0 is pure gossip, for links of
        high latency: no all-reduce, and without `stream` three peers beyond eight workers.
      wire: the width of messages: "int4", "int8", "bfloat16" for 16 bits, or "float32" for unrounded weights.
      all_pairs: with `overlap`, True takes the peers that GPUs get, and False those of TPUs, on any device.
      axis: the named axis of the workers; by default that of `per_worker`, or else "worker".
      leaves: chooses what is sent by name, as `lambda name: "lora" in name`. None: all floating-point leaves.
      specs: PartitionSpecs of the parameters, if they are sharded inside a worker.

    Returns:
      An optax optimizer for one worker: `update(grads, state, params)` gives `(updates, state)`. It raises `ValueError`
      outside a step of workers. After `resize`, the same optimizer trains on with another number of workers.

    >>> import crossover_jax as cj, jax.numpy as jnp
    >>> tx, x = cj.with_crossover(optax.sgd(1.0)), jnp.zeros(())
    >>> def train_step(state, grads):
    ...     x, opt_state = state
    ...     updates, opt_state = tx.update(grads, opt_state, x)
    ...     return optax.apply_updates(x, updates), opt_state
    >>> x, opt_state = cj.per_worker(train_step, 4)(cj.copies((x, tx.init(x)), 4), jnp.arange(4.0))
    >>> x.mean().item()
    -1.5
    """
    optimizer = as_optimizer(optimizer)
    if keeps_params_nonnegative(optimizer):
        raise ValueError(
            "`optimizer` must not contain `optax.keep_params_nonnegative`, whose bound the exchange would break: put "
            "it last, as `optax.chain(with_crossover(...), optax.keep_params_nonnegative())`."
        )
    tx = _add_gossip(
        lambda _: optimizer, overlap, stream, rank, all_pairs, wire=wire, axis=axis, leaves=leaves, specs=specs
    )

    def init(params: PyTree) -> PyTree:
        state = tx.init(params)
        check_not_normalizing(optimizer, params)
        return state

    return tx._replace(init=init)


def _add_gossip(
    make_optimizer: Callable[[int], Optimizer],
    overlap: bool,
    stream: int | None,
    rank: int | None,
    all_pairs: bool | None,
    wire: str | None,
    **selection: Any,
) -> optax.GradientTransformationExtraArgs:
    """Return a transformation that builds its optimizer and its exchange for the size of the workers' axis."""
    axis = selection["axis"]
    stream = 1 if stream is None else stream  # `optax.inject_hyperparams` would turn a default of 1 into an array

    def build(n: int) -> optax.GradientTransformationExtraArgs:
        exchange = default_gossip(n, overlap=overlap, stream=stream, rank=rank, wire=wire)
        join = partial(build_exchange, exchange=exchange, reference_dtype="bfloat16", all_pairs=all_pairs, **selection)
        if exchange.reference == "following":  # which chooses its own rank, since its state must fit all ranks
            return as_optax(join(make_optimizer(n), exchange=dataclasses.replace(exchange, rank=rank)))
        return as_optax(with_damping(join, make_optimizer(n)) if n > 1 else join(make_optimizer(n)))

    for name, value in {"stream": stream, "rank": rank}.items():
        if isinstance(value, jax.Array):
            raise ValueError(
                f'`{name}` must be a number, got an array: pass `static_args="{name}"` to `optax.inject_hyperparams`.'
            )
    if all_pairs and not overlap:
        raise ValueError(
            "`all_pairs=True` cannot be combined with `overlap=False`, whose peers are the same on all devices."
        )

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> tuple[PyTree, PyTree]:
        name = axis_or_default(axis)
        check_axis(name)
        return build(lax.axis_size(name)).update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(build(1).init, update)
