"""Builds the trainer's optimizers from a config. `OPTIMIZERS` lists the built-in ones."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax

import crossover_jax as cj
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.clipping import clip_at_once
from crossover_jax.algorithms.roles import Roles
from crossover_jax.trainer import user_code
from crossover_jax.trainer.configs.config import basis
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core import muon
from crossover_jax.trainer.core.algorithms import corrects_muon
from crossover_jax.trainer.core.definitions import NO_OPTIMIZER, OptimizerDefinition, foreign_optimizer, load_optimizer
from crossover_jax.trainer.core.schedules import find_constant_factor, learning_rate_schedule, make_schedule
from crossover_jax.trainer.models import HEAD

PyTree = Any
ScalarOrSchedule = float | jax.Array | optax.Schedule


def make_optimizer(
    config: Plan,
    num_steps: int,
    learning_rate: jax.Array | None = None,
    roles: Roles | None = None,
) -> optax.GradientTransformation:
    """Build the optimizer that `config.optimizer` names, with its options, schedule and clipping.

    Built-in optimizers apply weight decay only to matrices, output heads and embedding tables. The task's `roles`
    identify these parameters; without roles, all leaves of two axes or more decay. Muon needs them.

    First, a gradient whose norm over all leaves exceeds `config.clip_norm` is scaled down to it. That is the norm of
    the workers' mean gradient if they average gradients or share Adam's moment. Otherwise it is each worker's own,
    which is longer.

    The peak learning rate is `config.schedule.learning_rate`, or `learning_rate`, which may be traced.
    """
    scheduled = partial(make_schedule, config.schedule, num_steps, anchor=basis(config).anchor)
    factor = find_constant_factor(config)
    if config.optimizer not in OPTIMIZERS and factor is not None:  # some of optax's accept only a scalar learning rate
        rate = factor * (config.schedule.learning_rate if learning_rate is None else learning_rate)
    elif learning_rate is None:
        rate = learning_rate_schedule(config, num_steps)
    else:
        unit_schedule = scheduled(1.0)

        def rate(step):  # optax' own schedules take no traced rate
            return learning_rate * unit_schedule(step)

    return _build_optimizer(config, rate, scheduled, roles, is_muon_corrected=corrects_muon(config))


def optimizer_at(config: Plan, rate: ScalarOrSchedule, roles: Roles | None = None) -> optax.GradientTransformation:
    """Build the optimizer of `make_optimizer` for a worker that cannot all-reduce, at a given learning rate.

    `rate` is a schedule, or a number, which may be traced. `config.schedule` is not read. Raises `ValueError` for
    an optimizer that needs that schedule, as LARS does for its weight decay.
    """
    if optimizer_definition(config).needs_schedule:
        raise ValueError(f"`config.optimizer` must not be {config.optimizer!r} at a given rate: it needs the schedule.")
    if callable(rate):
        return _build_optimizer(config, rate, None, roles)
    return _build_optimizer(
        config, lambda count: rate, None, roles
    )  # for a plain number, optax would keep no count in the state


def optimizer_definition(config: Plan) -> OptimizerDefinition:
    """Look up the definition of `config.optimizer`, which is built in, optax's or the user's."""
    name = config["optimizer"]
    if name == NO_OPTIMIZER:
        return OptimizerDefinition(lambda rate, num_workers: optax.identity())
    return OPTIMIZERS.get(name) or foreign_optimizer(name)


def check_foreign_optimizer(config: Plan) -> None:
    """Raise `ValueError` for options that the optimizer does not take, and for one of optax that cannot run here."""
    name = config["optimizer"]
    options = config.optimizer_options.to_dict()
    if name in (*OPTIMIZERS, NO_OPTIMIZER):
        if options:
            raise ValueError(
                f"`config.optimizer_options` must be empty for {name}, got {', '.join(options)}: ours have groups of "
                "their own, as in --config.adamw.b2. --optimizer=optax:adamw takes all options of optax's."
            )
        return
    function, _ = load_optimizer(name, options)
    if user_code.is_user_code(name):
        return
    parameters = inspect.signature(function).parameters
    if "Callable" not in str(parameters["learning_rate"].annotation) and find_constant_factor(config) is None:
        raise ValueError(
            f"`config.schedule` must be constant for {name}, which takes no schedule, got {config.schedule.decay} with "
            f"a warm-up of {config.schedule.warmup}: pass --config.schedule.decay=constant --config.schedule.warmup=0."
        )


def optimizer_for_allreduce(name: str) -> str:
    """Return the name of an optimizer's counterpart for averaged gradients, such as "adamw" for "gossip_adamw"."""
    return (OPTIMIZERS[name].with_allreduce if name in OPTIMIZERS else None) or name


def _build_optimizer(
    config: Plan,
    rate: ScalarOrSchedule,
    scheduled: Callable[[float], optax.Schedule] | None,
    roles: Roles | None,
    *,
    is_muon_corrected: bool = False,
) -> optax.GradientTransformation:
    """Chain gradient clipping, the config's optimizer and the counter of non-finite updates."""
    is_corrected = config.optimizer == "gossip_adamw" or is_muon_corrected
    clip_by_norm = clip_at_once if is_corrected else optax.clip_by_global_norm
    clip = [] if config.clip_norm is None else [clip_by_norm(config.clip_norm)]
    definition = optimizer_definition(config)
    keys = dict(config[config.optimizer]) if config.optimizer in OPTIMIZERS else config.optimizer_options.to_dict()
    if config.optimizer in ("adamw", "muon"):
        del keys["plain"]  # it only tells the rules not to correct the optimizer for gossip
    if is_muon_corrected:
        keys["gossip_workers"] = config.num_workers
    if definition.needs_schedule:
        keys["scheduled"] = scheduled
    parameters = inspect.signature(definition.build).parameters
    keys |= {
        name: value for name, value in {"roles": roles, "mask": decayed_leaves(roles)}.items() if name in parameters
    }
    num_workers = [config.num_workers] if "num_workers" in parameters else []
    optimizer = definition.build(rate, *num_workers, **keys)
    if config.relative_steps:
        optimizer = _with_relative_steps(optimizer, config.step_factor)
    return with_standard_promotion(optax.chain(*clip, optimizer, cj.track_finite()))


def decayed_leaves(roles: Roles | None) -> Callable[[PyTree], PyTree]:
    """Return the mask function that selects the leaves with weight decay and trust ratios."""
    return partial(jax.tree.map, lambda leaf: leaf.ndim > 1) if roles is None else cj.decay_mask(roles)


def _with_relative_steps(optimizer: optax.GradientTransformation, factor: float) -> optax.GradientTransformation:
    """Scale an optimizer's updates by `factor` and, outside the head, by the RMS of their parameter.

    This adds no optimizer state, so a resumed run can turn it on or off.
    """
    scale = optax.masked(optax.scale_by_param_block_rms(), outside_head)

    def update(updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> tuple[PyTree, PyTree]:
        steps, state = optax.with_extra_args_support(optimizer).update(updates, state, params, **extra)
        steps, _ = scale.update(steps, scale.init(params), params)
        return steps if factor == 1 else optax.tree.scale(factor, steps), state

    return optax.GradientTransformationExtraArgs(optimizer.init, update)


def _make_sgd(rate, *, mask, momentum, nesterov, weight_decay):
    return optax.chain(
        optax.add_decayed_weights(weight_decay, mask=mask),
        optax.sgd(rate, momentum=momentum, nesterov=nesterov),
    )


def _make_lars(rate, *, mask, scheduled, weight_decay, average_norms, **options):
    # As in the paper, weight decay follows the learning rate. Constant decay would dominate as the rate falls to zero.
    return cj.lars(
        rate, weight_decay=scheduled(weight_decay), mask=mask, axis="worker" if average_norms else None, **options
    )


def _make_gossip_lars(
    rate: ScalarOrSchedule, num_workers: int, *, mask: Callable, scheduled: Callable, weight_decay: float, **keys: Any
) -> optax.GradientTransformation:
    return cj.gossip_lars(rate, num_workers, weight_decay=scheduled(weight_decay), mask=mask, **keys)


def _make_oracle_adamw(rate, *, mask, b1, b2, nesterov, weight_decay):
    """Build an AdamW that takes its second moment from the all-reduced gradient."""
    return optax.chain(
        scale_by_oracle_adam(b1, b2, nesterov=nesterov),
        optax.add_decayed_weights(weight_decay, mask=mask),
        optax.scale_by_learning_rate(rate),
    )


def outside_head(params: PyTree) -> PyTree:
    """Return a mask of all leaves but those of a classifier's last layer.

    >>> outside_head({"fc": {"bias": 0.0}, "stem": {"bias": 0.0}})
    {'fc': {'bias': False}, 'stem': {'bias': True}}
    """
    return jax.tree.map_with_path(lambda path, _: jax.tree_util.keystr(path[:1], simple=True) != HEAD, params)


def scale_by_oracle_adam(
    b1: float, b2: float, eps: float = 1e-8, axis: str = "worker", *, nesterov: bool = False
) -> optax.GradientTransformation:
    """Adam with the second moment of the average gradient, by an all-reduce over `axis`, which must be bound.

    m <- β1 m + (1 − β1) g, v <- β2 v + (1 − β2) ḡ². `crossover_jax.scale_by_gossip_adam` estimates this; here it costs
    as much as AllReduce. Any remaining gap to AllReduce has another cause. With one worker it equals
    `optax.scale_by_adam`.

    >>> tx, grads = scale_by_oracle_adam(0.9, 0.99), jnp.array([1.0, -1.0])
    >>> updates, _ = jax.vmap(lambda g: tx.update(g, tx.init(g)), axis_name="worker")(grads)  # the average is 0
    >>> bool((jnp.abs(updates) > 1e7).all())
    True
    """
    adam = optax.scale_by_adam(b1, b2, eps)

    def update(updates, state, params=None):
        del params
        mean = lax.pmean(updates, axis)
        own: Any = state  # optax does not define the type of a state
        new: Any = adam.update(mean, own)[1]
        count, mu = new.count, optax.tree.update_moment(updates, own.mu, b1, 1)
        m_hat, v_hat = optax.tree.bias_correction(mu, b1, count), optax.tree.bias_correction(new.nu, b2, count)
        if nesterov:
            ahead = optax.tree.bias_correction(mu, b1, count + 1)
            m_hat = optax.tree.update_moment(optax.tree.bias_correction(updates, b1, count), ahead, b1, 1)
        steps = jax.tree.map(lambda m, v: m / (jnp.sqrt(v) + eps), m_hat, v_hat)
        return steps, new._replace(mu=mu)

    return optax.GradientTransformation(adam.init, update)


OPTIMIZERS: dict[str, OptimizerDefinition] = {
    "sgd": OptimizerDefinition(_make_sgd, divisor="nothing"),
    "lars": OptimizerDefinition(_make_lars, needs_schedule=True),
    "gossip_lars": OptimizerDefinition(_make_gossip_lars, needs_schedule=True, with_allreduce="lars"),
    "adamw": OptimizerDefinition(optax.adamw, divisor="second moment", with_gossip="gossip_adamw"),
    "gossip_adamw": OptimizerDefinition(cj.gossip_adamw, divisor="second moment", with_allreduce="adamw"),
    "oracle_adamw": OptimizerDefinition(_make_oracle_adamw),  # it needs the gradients of all workers
    "muon": OptimizerDefinition(muon.make_muon, divisor="norm", describe=muon.describe),
}
