"""The training loop's progress, as shared with the network thread."""

import math


class TrainingLoop:
    """The loop's steps, weight and signs of life. Any thread may read it.

    Only the training thread writes it or, while that thread is blocked in `finish`, the coroutine that it waits for.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.weight = 1.0
        self.gradient_scale: float | None = None  # the factor in `weight` that follows the size of the gradients
        self.is_working = False  # true during a long evaluation or save
        self.longest_step = 0.0  # the most seconds between two calls of `exchange`
        self.called_at = math.inf  # the time of the last call; infinite at first, since compiling may take long

    def count_step(self) -> None:
        self.steps += 1

    def weigh(self, weight: float, gradient_scale: float | None) -> None:
        """Set the island's averaging coefficient, and the factor of it that follows the gradients' size."""
        # Set first, so the network thread never sees a jump in the weight without its cause.
        self.gradient_scale = gradient_scale
        self.weight = weight

    def note_call(self, now: float, step_seconds: float = 0.0) -> None:
        """Record that the training loop is alive at time `now`, and how long its step took."""
        self.longest_step = max(self.longest_step, step_seconds)
        self.called_at = now

    def set_working(self, is_working: bool) -> None:
        """Record whether the loop is in a long evaluation or save."""
        self.is_working = is_working
