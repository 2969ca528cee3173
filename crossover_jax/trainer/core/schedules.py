"""Builds the learning rate's schedule: warm-up, plateau and decay. A changed one goes on from the checkpoint's rate."""

from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax.trainer.configs.config import basis
from crossover_jax.trainer.configs.keys import RATE, Plan, ScheduleKeys
from crossover_jax.trainer.configs.section import Anchor

LEAST_FACTOR = 0.01  # of the peak; further steps below it would learn next to nothing


def make_schedule(config: ScheduleKeys, num_steps: int, peak: float, anchor: Anchor | None = None) -> optax.Schedule:
    """Build a schedule with a linear warm-up to `peak`, a plateau, and a cosine or polynomial decay.

    The first of w warm-up steps uses 1 / (w + 1) of the peak. The decay takes the last `cooldown` of all steps, or all
    that follow the warm-up if these are fewer. The cosine ends at `cosine.end` of the peak. The polynomial is
    (1 - t) ** `polynomial.power`, and is `polynomial.end` of the peak in the last `polynomial.tail` of all steps.

    >>> from crossover_jax.trainer import load_config
    >>> config = load_config(schedule={"warmup": 0.4, "decay": "polynomial", "polynomial": {"tail": 0.02}})
    >>> schedule = make_schedule(config.schedule, 100, peak=1.0)
    >>> [round(float(schedule(step)), 4) for step in (0, 40, 70, 98, 100)]
    [0.0244, 1.0, 0.2035, 0.0025, 0.0025]
    """
    first, factor, warmup_end = anchor or _anchor_at_start(config, num_steps)
    top = peak if warmup_end > first else factor * peak
    plateau = optax.schedules.linear_schedule(factor * peak, top, warmup_end - first, first)
    if config.decay == "constant":
        return plateau
    begin = max(warmup_end, num_steps - round(config.cooldown * num_steps))
    if config.decay == "cosine":
        end = min(config.cosine.end * peak / top, 1) if top else 0
        decay = optax.schedules.cosine_decay_schedule(top, max(num_steps - begin, 1), end)
        return optax.schedules.join_schedules([plateau, decay], [begin])
    polynomial = config.polynomial
    length = max(num_steps - round(polynomial.tail * num_steps) - begin, 1)
    end = polynomial.end * peak if anchor is None else min(polynomial.end * peak, top)

    def polynomial_decay(count: Any) -> jax.Array:
        # Not optax' polynomial: when compiled, 1 - 60 / 60 may be slightly below zero, and a power of that is NaN.
        return (top - end) * jnp.clip(1 - count / length, 0, 1) ** polynomial.power + end

    return optax.schedules.join_schedules([plateau, polynomial_decay], [begin])


def learning_rate_schedule(config: Plan, num_steps: int) -> optax.Schedule:
    """Build a run's learning-rate schedule from its config."""
    return make_schedule(config.schedule, num_steps, config.schedule.learning_rate, basis(config).anchor)


def find_constant_factor(config: Plan) -> float | None:
    """Return the fraction of the peak that all steps take, or None if the keys let the rate vary."""
    if config.schedule.decay != "constant" or config.schedule.warmup:
        return None
    anchor = basis(config).anchor
    return 1.0 if anchor is None or anchor.warmup_end > anchor.step else anchor.factor


def find_anchor(
    before: Plan, steps_before: int, config: Plan, num_steps: int, *, step: int, allow: Collection[str]
) -> Anchor | None:
    """Return from where the schedule of `config` goes on, if it resumes the run `before` at `step`.

    Raises `ValueError` for a longer run whose rate has decayed to nothing, unless `allow` has the learning rate.
    """
    if step == 0 or (_list_shape_keys(before), steps_before) == (_list_shape_keys(config), num_steps):
        return basis(before).anchor
    warmup_end = (basis(before).anchor or _anchor_at_start(before.schedule, steps_before)).warmup_end
    unit = make_schedule(before.schedule, steps_before, 1.0, basis(before).anchor)
    with jax.transfer_guard("allow"):  # in a decay, take the last step's rate: a finished one has 0 at `step`
        factor = np.asarray(unit(step if step <= warmup_end else step - 1)).item()
    if step < warmup_end:
        new_end = _anchor_at_start(config.schedule, num_steps).warmup_end
        return Anchor(step, factor, new_end if new_end > step else min(warmup_end, num_steps))
    if factor >= LEAST_FACTOR or num_steps <= steps_before:
        return Anchor(step, factor, step)
    if RATE not in allow:
        raise ValueError(
            f"a longer run goes on from its checkpoint's learning rate, which must be at least {LEAST_FACTOR:.0%} of "
            f"the peak, got {factor * before.schedule.learning_rate:.2g} at step {step}: name the rate to go on from, "
            f"as by --lr={config.schedule.learning_rate / 10:.3g} --allow_config_change={','.join([*allow, RATE])}."
        )
    return Anchor(step, 1.0, step)


def _anchor_at_start(config: ScheduleKeys, num_steps: int) -> Anchor:
    warmup_end = round(config.warmup * num_steps)
    return Anchor(0, 1 / (warmup_end + 1), warmup_end)


def _list_shape_keys(config: Plan) -> dict[str, object]:
    return {key: config[key] for key in config.entries if key.startswith("schedule.") and key != RATE}
