"""Fits epochs and warm-up to small data sets."""

import math

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import ScheduleKeys

MIN_STEPS = 64
WARMUP_STEPS = 10
MAX_WARMUP = 0.1
MAX_STRETCH = 3  # warn above this multiple of the preset's epochs, where a model begins to memorize its examples


def fitted_epochs(preset_epochs: float, num_examples: float, batch_size: float) -> float:
    """Return the preset's epochs, or more to reach `MIN_STEPS`: Adam needs enough steps, whatever the batch."""
    return max(preset_epochs, MIN_STEPS * batch_size / num_examples)


def warn_of_few_examples(
    preset_epochs: float, num_examples: float, batch_size: float, *, unit: str, num_parts: int, part: str
) -> None:
    """Warn if `fitted_epochs` are far more than the preset's, and say which smaller run the examples would suit.

    The batch size is proportional to `num_parts`, the number of devices, workers or batch rows; `part` says which.
    There is no warning for a single part, since the run cannot shrink. `unit` names the examples, such as "chats".

    >>> warn_of_few_examples(1, 1000, 256, unit="chats", num_parts=256, part="device")
    WARNING: 1,000 chats are too few for 256 devices: 64 steps of 256 take 17 epochs, so the model may overfit.
    32 devices would do. Else add data, or limit `config.epochs`.
    """
    epochs = fitted_epochs(preset_epochs, num_examples, batch_size)
    most_epochs = MAX_STRETCH * preset_epochs
    if epochs <= most_epochs or num_parts == 1:
        return
    most_parts = int(num_parts * most_epochs / epochs)
    if most_parts > 1:
        advice = f"{2 ** (most_parts.bit_length() - 1)} {part}s would do"  # cluster sizes are powers of two
    else:
        advice = f"1 {part} would do" if most_parts else f"1 {part} would repeat them least"
    processes.say(
        f"WARNING: {num_examples:,.0f} {unit} are too few for {num_parts} {part}s: {MIN_STEPS} steps of "
        f"{batch_size:,.0f} take {math.ceil(epochs)} epochs, so the model may overfit. {advice}. Else add data, or "
        "limit `config.epochs`."
    )


def fitted_warmup(schedule: ScheduleKeys, num_steps: int) -> float:
    """Return the warm-up as a fraction of all steps, raised in short runs to reach `WARMUP_STEPS`."""
    warmup = min(round(WARMUP_STEPS / num_steps, 3), MAX_WARMUP, 1 - schedule.polynomial.tail)
    return max(schedule.warmup, warmup)
