"""The rules of the recipe for a run's length. A mesh applies them once, and islands whenever a site joins."""

from ml_collections import ConfigDict

MIN_STEPS = 64
WARMUP_STEPS = 10
MAX_WARMUP = 0.1


def fitted_epochs(preset_epochs: float, num_examples: float, batch_size: float) -> float:
    """The preset's epochs, or more to reach `MIN_STEPS`: Adam moves a weight by steps, whatever their batch."""
    return max(preset_epochs, MIN_STEPS * batch_size / num_examples)


def fitted_warmup(schedule: ConfigDict, num_steps: int) -> float:
    """The fraction of the steps in `config.schedule`, or more to reach `WARMUP_STEPS`."""
    warmup = min(round(WARMUP_STEPS / num_steps, 3), MAX_WARMUP, 1 - schedule.polynomial.tail)
    return max(schedule.warmup, warmup)
