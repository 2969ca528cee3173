"""All that the trainer knows of an algorithm, as one record, and that record for a function of the user's."""

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from typing import Any

import optax

import crossover_jax as cj
from crossover_jax.trainer import user_code

PyTree = Any
Keys = Mapping[str, Any]  # the values of an algorithm's group in the config


@dataclasses.dataclass(frozen=True)
class Recipe:
    """How an algorithm is built, and what it sends. `configs/keys.py` declares its keys.

    Attributes:
      build: `build(optimizer, num_workers, params, specs, **keys)`, for the shapes and sharding of one worker.
      gossips: whether, with these keys, workers step with their own gradients and average the results at once.
      acts_alone: whether it may change the training of a single worker.
      takes_differences: whether it reads `config.differences`. Then `build` takes `relative` and `reference_dtype`.
      sends_gradients: whether gradients travel instead of parameters.
      sends_momentum: whether, with these keys, the optimizer's state travels too.
      cycle: for these keys, the steps from one exchange to the next, and those after which the bytes sent repeat.
        None: only the traced program tells.
    """

    build: Callable[..., cj.Algorithm]
    gossips: Callable[[Keys], bool] = lambda keys: False
    acts_alone: bool = False
    takes_differences: bool = False
    sends_gradients: bool = False
    sends_momentum: Callable[[Keys], bool] = lambda keys: False
    cycle: Callable[[Keys], tuple[int, int]] | None = lambda keys: (1, 1)

    def __call__(self, *args: Any, **keys: Any) -> cj.Algorithm:
        return self.build(*args, **keys)


def user_recipe(name: str) -> Recipe:
    """The record of the function that `name` stands for. Nothing is loaded until it is built, and it may send anything.

    The function takes the optimizer first. By name, it is given those of `num_workers`, `params` and `specs` that it
    asks for, and `config.algorithm_options`.
    """

    def build(
        optimizer: optax.GradientTransformation, num_workers: int, params: PyTree, specs: PyTree, /, **options: Any
    ) -> cj.Algorithm:
        function = load_function(name, options)
        offered = {"num_workers": num_workers, "params": params, "specs": specs}
        with user_code.located(f"the algorithm {name}"):
            algorithm = function(optimizer, **{key: offered[key] for key in _asked_for(function)}, **options)
        if not isinstance(algorithm, cj.Algorithm):
            raise ValueError(
                f"the algorithm {name} must return a `crossover_jax.Algorithm`, got {type(algorithm).__name__}: "
                "return `Algorithm(init, update)`, or what `mix_after` gives, without `as_optax`."
            )
        return algorithm._replace(
            init=user_code.locating(f"`init` of the algorithm {name}", algorithm.init),
            update=user_code.locating(f"`update` of the algorithm {name}", algorithm.update),
        )

    return Recipe(build, acts_alone=True, sends_gradients=True, sends_momentum=lambda keys: True, cycle=None)


def load_function(name: str, options: Keys) -> Callable[..., Any]:
    """The user's function. Raises `ValueError` unless it can be called with what the trainer offers and `options`."""
    function = user_code.load(name, "algorithm")
    if not callable(function):
        raise ValueError(
            f"`algorithm` must be a function of the config's optimizer, got {type(function).__name__}: pass "
            "`lambda optimizer, num_workers: ...`."
        )
    try:
        inspect.signature(function).bind("optimizer", **dict.fromkeys(_asked_for(function)), **options)
    except TypeError as error:
        raise ValueError(
            f"the algorithm {name} must take the optimizer, and by name any of `num_workers`, `params`, `specs` and "
            f"all of `config.algorithm_options` ({error}): rename the argument, or set or drop "
            "--config.algorithm_options.NAME."
        ) from None
    return function


def _asked_for(function: Callable[..., Any]) -> list[str]:
    parameters = inspect.signature(function).parameters
    names = [name for name in ("num_workers", "params") if name in parameters]
    # The library's presets take `specs` among the keywords that they pass on.
    if "specs" in parameters or any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        names.append("specs")
    return names
