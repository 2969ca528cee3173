"""What the network's thread may know of the training loop."""

import math


class TrainingLoop:
    """The loop's steps, weight and signs of life. Any thread may read it.

    The training loop's thread owns it. While that waits in `finish`, the coroutine that it waits for acts in its place.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.weight = 1.0
        self.gradient_scale: float | None = None  # the factor in `weight` that follows the size of the gradients
        self.is_working = False  # it has said that it evaluates or saves
        self.longest_step = 0.0  # seconds between two of its calls
        self.called_at = math.inf  # when it last called; its first step may compile for long

    def count_step(self) -> None:
        self.steps += 1

    def weigh(self, weight: float, gradient_scale: float | None) -> None:
        """Set the island's averaging coefficient, and the factor of it that follows the gradients' size."""
        self.gradient_scale = gradient_scale  # first: the network's thread must not see a leap of the weight without it
        self.weight = weight

    def note_call(self, now: float, step_seconds: float = 0.0) -> None:
        """Record that the training loop is alive at time `now`, and how long its step took."""
        self.longest_step = max(self.longest_step, step_seconds)
        self.called_at = now

    def set_working(self, is_working: bool) -> None:
        """Record whether the loop is in a long evaluation or save."""
        self.is_working = is_working
