"""Steps that update objects in place, as those of flax.nnx do."""

from collections.abc import Callable
from typing import Any, NamedTuple

from crossover_jax._base.leaves import PyTree
from crossover_jax.workers.arguments import accepts_keywords, parameter_names


def in_place(step: Callable[..., Any]) -> Callable[..., tuple[PyTree, Any]]:
    """Turn a step that updates some arguments in place into a function `(state, *args) -> (state, result)`.

    `state` is a tuple of the first arguments, or a dict of any arguments by name: nnx modules, optimizers, metrics.
    Without `in_place` their new values would be lost, because every worker updates copies.

    Args:
      step: the step of one worker, as `train_step(model, optimizer, batch)`.

    Returns:
      A step for `per_worker`. It takes those arguments as its first one, and returns them beside the result of `step`.

    >>> import jax.numpy as jnp
    >>> from crossover_jax import per_worker
    >>> def count(counter, more): counter["n"] += more
    >>> (counter,), _ = per_worker(in_place(count), 4)(({"n": jnp.zeros(4)},), jnp.arange(4.0))
    >>> counter["n"].tolist()
    [0.0, 1.0, 2.0, 3.0]
    """
    return InPlace(step)


class InPlace(NamedTuple):
    """Wraps a step that updates its arguments in place, so that it also returns them."""

    step: Callable[..., Any]

    def remaining_parameters(self, state: PyTree) -> list[str]:
        """Return the names of the step's parameters that `state` does not fill."""
        names = parameter_names(self.step)
        if isinstance(state, dict) and (not names or accepts_keywords(self.step, state)):
            return [name for name in names if name not in state]
        if not isinstance(state, tuple | list):
            raise ValueError(
                f"`state` must be one tuple of the first arguments of `step`, {names}, or a dict by their names, got "
                f"{type(state).__name__}: call `step((model, optimizer), batch)`."
            )
        return names[len(state) :]

    def __call__(self, state: PyTree, *args: Any, **kwargs: Any) -> tuple[PyTree, Any]:
        """Call the step with the objects in `state`, and return them beside its result."""
        if not isinstance(state, dict):
            return state, self.step(*state, *args, **kwargs)
        others = [name for name in self.remaining_parameters(state) if name not in kwargs][: len(args)]
        return state, self.step(**state, **dict(zip(others, args, strict=True)), **kwargs)
