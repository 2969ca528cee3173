"""Records whether each argument of a step is per-worker, split, replicated or static.

Users may declare an argument by position or by name, and may pass it either way. A *place* is such a position or name.
A *key* is its canonical form: the name, if the argument has one.
"""

import enum
import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

Place = int | str  # the position of an argument, or its name
Arguments = int | str | Sequence[int | str]  # one or several
Batches = Arguments | Mapping[Any, int]  # or a dict that gives each its dimension of examples
BY_POSITION = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
BY_NAME = (inspect.Parameter.KEYWORD_ONLY,)


class Role(enum.Enum):
    """How an argument reaches the workers. The values are the options of `per_worker`."""

    OWN = "own"  # it has a leading axis of workers
    SPLIT = "split"
    REPLICATED = "replicated"
    STATIC = "static"


class Roles:
    """Says which arguments of a step are per-worker, split, replicated or static. `names` are its positional ones.

    >>> roles = Roles(["state", "batch", "t"], replicated=2, split="batch", static=())
    >>> [roles.of(place).value for place in (0, 1, "t")]
    ['own', 'split', 'replicated']
    """

    def __init__(self, names: Sequence[str], *, replicated: Arguments, split: Batches, static: Arguments) -> None:
        self.names = list(names)
        self._replicated = self.keys(replicated)
        self._split = self.keys(split)
        self._dimensions = {self.key(place): split[place] for place in split} if isinstance(split, Mapping) else {}
        self._static = self.keys(static)

    def key(self, place: Place) -> Place:
        """Return the name of an argument, or its position if it has no name, as in `*args`."""
        if isinstance(place, int) and 0 <= place < len(self.names):
            return self.names[place]
        return place

    def keys(self, places: Batches) -> set[Place]:
        """Return the set of names for one or several arguments that are given by position or by name."""
        if isinstance(places, int | str):
            return {self.key(places)}
        return {self.key(place) for place in places}

    def of(self, place: Place) -> Role:
        """Return whether an argument is per-worker, split, replicated or static."""
        key = self.key(place)
        if key in self._static:  # static wins if the argument is also declared replicated
            return Role.STATIC
        if key in self._replicated:
            return Role.REPLICATED
        if key in self._split:
            return Role.SPLIT
        return Role.OWN

    def dimension(self, place: Place) -> int:
        """Return the batch dimension of an argument that is split among the workers."""
        return self._dimensions.get(self.key(place), 0)

    def check(self, keywords: Collection[str]) -> None:
        """Raise `ValueError` for a name that is neither a parameter nor in `keywords`, and for contradicting roles."""
        for option, keys in (("replicated", self._replicated), ("split", self._split), ("static", self._static)):
            if unknown := {key for key in keys if isinstance(key, str)} - {*self.names, *keywords}:
                raise ValueError(f"`{option}` must name arguments of `step`, {self.names}, got {min(unknown)!r}.")
        if both := self._replicated & self._split:
            raise ValueError(f"`split` must not name a `replicated` argument, got {max(map(str, both))!r} in both.")

    def jit_options(self, donate: bool | Arguments) -> dict[str, Any]:
        """Return the options of `jax.jit` that name the donated and the static arguments.

        Replicated and static arguments are never donated.
        """
        if isinstance(donate, bool):
            donate = [0] if donate else []
        donated = self.keys(donate) - self._replicated - self._static
        return {
            "donate_argnums": self._positions(donated),
            "donate_argnames": tuple(key for key in donated if isinstance(key, str)),
            "static_argnums": self._positions(self._static),
            "static_argnames": tuple(key for key in self._static if isinstance(key, str)),
        }

    def _positions(self, keys: set[Place]) -> tuple[int, ...]:
        """Convert names of arguments to their positions."""
        named = [position for position, name in enumerate(self.names) if name in keys]
        return (*named, *(key for key in keys if isinstance(key, int)))


def parameter_names(step: Callable[..., Any], kinds: Sequence[Any] = BY_POSITION) -> list[str]:
    """Return the names of a function's parameters of these kinds; none if it has no signature."""
    try:
        parameters = inspect.signature(step).parameters.values()
    except (TypeError, ValueError):
        return []
    return [p.name for p in parameters if p.kind in kinds]


def accepts_keywords(step: Callable[..., Any], keywords: dict[str, Any]) -> bool:
    """Return whether the step can be called with these keywords, and perhaps more."""
    try:
        inspect.signature(step).bind_partial(**keywords)
    except (TypeError, ValueError):
        return False
    return True
