"""The settings of DiLoCo between islands."""

import dataclasses

from crossover_jax._base.checks import at_least
from crossover_jax.algorithms.diloco import describe_unstable_feedback
from crossover_jax.exchange.wire import FEEDBACK_WIRES, check_wire


@dataclasses.dataclass(frozen=True)
class Diloco:
    """Streamed outer steps as in `cj.diloco(stream=True)`, for `Island(algorithm=...)`.

    Each step sends the change, or pseudo-gradient, of one of `every` segments of the model. Some steps later, the outer
    step on the islands' weighted mean overwrites that segment. Every island shards the global parameters φ, the outer
    momentum and its error feedback over its devices. They take the memory of two float32 models, or of three for a wire
    of over eight bits. For checkpoints, see `Island.outer_state`.

    Args:
      every: the number of segments, and the steps of the fastest island between two outer steps of one. That period
        grows by itself to four times the delay that links and slow islands cause.
      delay: the minimum number of steps between sending a segment and overwriting it. Later steps are kept, and
        all are if the state that `join` gets accumulates gradients, as that of `optax.MultiSteps` does.
      learning_rate: of the outer step.
      momentum: of the outer step, in Nesterov's form.
      wire: the encoding of changes and means, as in `cj.diloco`. None: no quantization.
      error_decay: the factor by which the quantization error is added to the next change.
      offload: whether the outer state is kept in host memory between its uses, which slows steps. None: if the
        first steps leave no room for it on the devices.
      refuse_outliers: whether this island's changes are left out when they leap far above its own earlier ones and
        those of its peers. Changes that are not finite, or 100 times the largest parameter, always are.

    Raises:
      ValueError: for a value out of its range.

    >>> Diloco(every=10).terms["diloco.every"]
    '10'
    """

    every: int = 20
    delay: int = 2
    learning_rate: float = 1.0
    momentum: float = 0.5
    wire: str | None = "int2"
    error_decay: float = 0.9
    offload: bool | None = None
    refuse_outliers: bool = True

    def __post_init__(self) -> None:
        check_wire(self.wire, FEEDBACK_WIRES)
        at_least(2, every=self.every)
        at_least(0, delay=self.delay)
        if not 1 <= self.delay < self.every:
            raise ValueError(
                f"`delay` must be from 1 to {self.every - 1}, got {self.delay}: an island waits for no mean, and with "
                f"`every` = {self.every} a longer delay would overwrite all inner steps."
            )
        if not 0 < self.learning_rate < float("inf"):
            raise ValueError(f"`learning_rate` must be positive, got {self.learning_rate}.")
        for name, value in (("momentum", self.momentum), ("error_decay", self.error_decay)):
            if not 0 <= value <= 1:
                raise ValueError(f"`{name}` must be from 0 to 1, got {value}.")
        if problem := describe_unstable_feedback("error_decay", self.error_decay, self.wire):
            raise ValueError(problem)

    @property
    def gain(self) -> float:
        """The effective outer learning rate: how far a mean of 1 moves the parameters in all, through the momentum."""
        return self.learning_rate / max(1 - self.momentum, 0.01)

    @property
    def terms(self) -> dict[str, str]:
        """The settings that must be equal on all islands, as texts by name. The others may differ."""
        return {
            "algorithm": "diloco",
            "diloco.every": str(self.every),
            "diloco.learning_rate": repr(float(self.learning_rate)),
            "diloco.momentum": repr(float(self.momentum)),
            "diloco.wire": str(self.wire),
        }
