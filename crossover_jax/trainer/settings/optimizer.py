"""Chooses the optimizer variant that suits the algorithm, and shares hyperparameters between variants.

Variants, or forms, make up a family: `adamw`, `gossip_adamw` and `oracle_adamw`, or `lars` and `gossip_lars`.

Under gossip, plain AdamW normalizes by a second moment that includes the noise of one worker's small batch, so at
AllReduce's learning rate its steps are too small.
"""

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import basis, given_values, is_open, setting, with_values
from crossover_jax.trainer.configs.keys import DEFAULTS, FAMILIES, OPTIMIZERS, Plan, optimizer_family
from crossover_jax.trainer.configs.refusals import refuse_unused
from crossover_jax.trainer.core.algorithms import ALGORITHMS, algorithm_definition, algorithm_keys
from crossover_jax.trainer.core.definitions import NO_OPTIMIZER
from crossover_jax.trainer.core.optimizer_use import check_optimizer_use
from crossover_jax.trainer.core.optimizers import optimizer_for_allreduce
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings.checks import drop_unread
from crossover_jax.trainer.task import Task

MUON_IN_BFLOAT16 = 3


def gossips_at_every_step(config: Plan, num_workers: int) -> bool:
    """Return whether workers step with their own gradients and gossip in every step."""
    return (
        num_workers > 1
        and config.algorithm in ALGORITHMS
        and algorithm_definition(config).gossips(algorithm_keys(config))
    )


def with_optimizer(config: Plan, num_workers: int, target: Target | None = None) -> Plan:
    """Return a plan with the optimizer variant that suits its algorithm, and without the keys that neither reads."""
    config = share_hyperparameters(with_values(config, {"optimizer": _choose_variant(config, num_workers)}))
    has_bfloat16 = target is not None and target.platform != "cpu" and not target.emulates_bfloat16
    if config.optimizer == "muon" and has_bfloat16 and is_open(config, "muon.version"):
        config = with_values(config, {"muon.version": MUON_IN_BFLOAT16})
    return drop_unread(config)


def _choose_variant(config: Plan, num_workers: int) -> str:
    """Return `gossip_adamw` for AdamW under gossip, and a plain variant for AllReduce."""
    entry = setting(config, "optimizer")
    if entry.value == "adamw" and entry.origin != "stored":
        is_gossip = gossips_at_every_step(config, num_workers) and not config.adamw.plain
        return "gossip_adamw" if is_gossip else "adamw"
    # AllReduce cannot use a gossip variant. Replace it if the algorithm was set with higher precedence.
    if config.algorithm == "allreduce" and entry.rank < setting(config, "algorithm").rank:
        return optimizer_for_allreduce(entry.value)
    return entry.value


def share_hyperparameters(config: Plan) -> Plan:
    """Carry hyperparameters such as `adamw.b2` over to the variant of the optimizer that runs."""
    name = config.optimizer
    forms = optimizer_family(name)
    for key in FAMILIES.get(forms, ()):
        target = f"{name}.{key}"
        others = [f"{other}.{key}" for other in forms if other != name]
        source = max([target, *others], key=lambda each: setting(config, each).rank)
        if source != target:
            config = with_values(config, {target: config[source]}, setting(config, source).origin)
        config = with_values(config, {other: DEFAULTS[other] for other in others})
    return config


def without_unread(config: Plan) -> Plan:
    """Return a request without the inherited keys that its own algorithm and optimizer do not read."""
    return drop_unread(config if is_open(config, "optimizer") else share_hyperparameters(config))


def is_used(config: Plan, task: Task) -> bool:
    """Return whether the algorithm calls the optimizer, and refuse the settings of one that it does not call."""
    if check_optimizer_use(config, task) or config.optimizer == NO_OPTIMIZER:
        return True
    groups = ("optimizer", "schedule.", "clip_norm", *(f"{name}." for name in optimizer_family(config.optimizer)))
    cause = f"the algorithm {config.algorithm} does not use the optimizer that it is given"
    if unused := [key for key in given_values(config) if key.startswith(groups)]:
        remedy = "build it on that argument, or pass --optimizer=none if it should bring its own"
        refuse_unused(config, ["algorithm"], f"{cause}, so {', '.join(unused)} would have no effect: {remedy}.")
    else:
        processes.say(f"note: {cause}")
    return False


def drop_if_unused(config: Plan, task: Task) -> Plan:
    """Return the plan without an optimizer if the user's algorithm never calls it. A resumed run keeps its setting."""
    if is_used(config, task) or basis(config).stored.get("optimizer", NO_OPTIMIZER) != NO_OPTIMIZER:
        return config
    defaults = {key.name: key.default for key in OPTIMIZERS if key.name in DEFAULTS}
    return with_values(config, defaults | {"optimizer": NO_OPTIMIZER})
