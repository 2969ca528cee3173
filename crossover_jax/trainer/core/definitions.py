"""Defines the records that describe an algorithm or an optimizer, and makes them for users' functions."""

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Literal

import optax

import crossover_jax as cj
from crossover_jax.trainer import user_code

PyTree = Any
Keys = Mapping[str, Any]  # the values of an algorithm's group in the config
NO_OPTIMIZER = "none"  # the value of `config.optimizer` if a user's algorithm brings its own optimizer


@dataclasses.dataclass(frozen=True)
class AlgorithmDefinition:
    """How an algorithm is built, and what it sends. `configs/keys.py` declares its keys.

    Attributes:
      build: `build(optimizer, num_workers, params, specs, **keys)`, for the shapes and sharding of one worker.
        If it reads the key `relative`, it also takes `reference_dtype`, and `relative` or an `exchange`.
      gossips: whether, with these keys, each worker applies its own gradient and gossips in every step.
      acts_alone: whether it may change the training of a single worker.
      sends_gradients: whether gradients travel instead of parameters.
      sends_momentum: whether, with these keys, the optimizer's state travels too.
      cycle: for these keys, `(steps between exchanges, steps until the traffic pattern repeats)`. None means that these
        are known only by tracing the update.
      agrees_every: for these keys, the steps after which all workers have the same parameters again, bit for bit.
        Evaluations wait for those steps, and then send no parameters. None: every evaluation takes a mean.
      streams: whether, with these keys, it is streaming DiLoCo. Its workers never have equal parameters, so every
        evaluation except the last uses their shared slow weights.
    """

    build: Callable[..., cj.Algorithm]
    gossips: Callable[[Keys], bool] = lambda keys: False
    acts_alone: bool = False
    sends_gradients: bool = False
    sends_momentum: Callable[[Keys], bool] = lambda keys: False
    cycle: Callable[[Keys], tuple[int, int]] | None = lambda keys: (1, 1)
    agrees_every: Callable[[Keys], int | None] = lambda keys: None
    streams: Callable[[Keys], bool] = lambda keys: False

    def __call__(self, *args: Any, **keys: Any) -> cj.Algorithm:
        return self.build(*args, **keys)


@dataclasses.dataclass(frozen=True)
class OptimizerDefinition:
    """How an optimizer is built, and where it can run. `configs/keys.py` declares its keys.

    Attributes:
      build: `build(learning_rate, **keys)`, or `build(learning_rate, num_workers, **keys)`.
      needs_schedule: whether `build` also takes `scheduled`, which makes the run's schedule for any peak.
      divisor: the quantity by which the optimizer normalizes gradients. None if that is not known, or if a worker
        cannot run the optimizer alone.
      with_gossip: the optimizer that suits better where workers gossip at every step.
      with_allreduce: the optimizer to use instead under AllReduce, where gradients are already averaged.
      describe: `describe(params, roles=roles, **keys)`, a log line that says which update rule each parameter gets.
    """

    build: Callable[..., optax.GradientTransformation]
    needs_schedule: bool = False
    divisor: Literal["nothing", "norm", "second moment"] | None = None
    with_gossip: str | None = None
    with_allreduce: str | None = None
    describe: Callable[..., str] | None = None


def user_algorithm(name: str) -> AlgorithmDefinition:
    """Return the definition of a user's algorithm, FILE:FUNCTION.

    The user's file is imported only when `build` is called. The definition assumes that the algorithm may send
    anything, including gradients and optimizer state.

    The function takes the optimizer first. Its keyword arguments are whichever of `num_workers`, `params` and `specs`
    its signature has, plus `config.algorithm_options`.
    """

    def build(
        optimizer: optax.GradientTransformation, num_workers: int, params: PyTree, specs: PyTree, /, **options: Any
    ) -> cj.Algorithm:
        function = load_function(name, options)
        offered = {"num_workers": num_workers, "params": params, "specs": specs}
        with user_code.locate_errors(f"the algorithm {name}"):
            algorithm = function(optimizer, **{key: offered[key] for key in _accepted_arguments(function)}, **options)
        if not isinstance(algorithm, cj.Algorithm):
            raise ValueError(
                f"the algorithm {name} must return a `crossover_jax.Algorithm`, got {type(algorithm).__name__}: "
                "return `Algorithm(init, update)`, or what `mix_after` gives, without `as_optax`."
            )
        return algorithm._replace(
            init=user_code.with_error_location(f"`init` of the algorithm {name}", algorithm.init),
            update=user_code.with_error_location(f"`update` of the algorithm {name}", algorithm.update),
        )

    return AlgorithmDefinition(
        build, acts_alone=True, sends_gradients=True, sends_momentum=lambda keys: True, cycle=None
    )


def load_function(name: str, options: Keys) -> Callable[..., Any]:
    """Load the function that builds a user's algorithm; raise `ValueError` if its signature does not fit."""
    function = user_code.load(name, "algorithm")
    if not callable(function):
        raise ValueError(
            f"`algorithm` must be a function of the config's optimizer, got {type(function).__name__}: pass "
            "`lambda optimizer, num_workers: ...`."
        )
    try:
        inspect.signature(function).bind("optimizer", **dict.fromkeys(_accepted_arguments(function)), **options)
    except TypeError as error:
        raise ValueError(
            f"the algorithm {name} must take the optimizer, and by name any of `num_workers`, `params`, `specs` and "
            f"all of `config.algorithm_options` ({error}): rename the argument, or set or drop "
            "--config.algorithm_options.NAME."
        ) from None
    return function


def _accepted_arguments(function: Callable[..., Any]) -> list[str]:
    """Return those of `num_workers`, `params` and `specs` that a user's function accepts."""
    parameters = inspect.signature(function).parameters
    names = [name for name in ("num_workers", "params") if name in parameters]
    # The library's presets take `specs` among the keywords that they pass on.
    if "specs" in parameters or any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        names.append("specs")
    return names


def optax_optimizers() -> dict[str, Callable[..., optax.GradientTransformation]]:
    """Find the optimizers of `optax` and `optax.contrib`: their functions that take the learning rate first.

    >>> "lion" in optax_optimizers(), "scale_by_learning_rate" in optax_optimizers()
    (True, False)
    """
    functions = inspect.getmembers(optax.contrib, inspect.isfunction) + inspect.getmembers(optax, inspect.isfunction)
    return {
        name: function
        for name, function in functions
        if list(inspect.signature(function).parameters)[:1] == ["learning_rate"]
        and not name.startswith(("_", "scale_by_"))
    }


def foreign_optimizer(name: str) -> OptimizerDefinition:
    """Return the definition of an optimizer of optax or of the user's. Nothing is loaded until it is built."""

    def build(learning_rate: Any, num_workers: int, /, **options: Any) -> optax.GradientTransformation:
        function, offered = load_optimizer(name, options)
        with user_code.locate_errors(f"the optimizer {name}"):
            optimizer = function(learning_rate, **dict.fromkeys(offered, num_workers), **options)
        if not isinstance(optimizer, optax.GradientTransformation | optax.MultiSteps):
            raise ValueError(
                f"the optimizer {name} must return an `optax.GradientTransformation`, got {type(optimizer).__name__}: "
                "return one such as `optax.lion(learning_rate)`."
            )
        return optax.GradientTransformation(
            user_code.with_error_location(f"`init` of the optimizer {name}", optimizer.init),
            user_code.with_error_location(f"`update` of the optimizer {name}", optimizer.update),
        )

    return OptimizerDefinition(build)


def load_optimizer(name: str, options: Keys) -> tuple[Callable[..., Any], list[str]]:
    """Load an optimizer's constructor, and return it with the names of the trainer's arguments that it takes.

    Raises `ValueError` unless it can be called with these and `options`.
    """
    function = user_code.load(name, "optimizer") if user_code.is_user_code(name) else optax_optimizers()[name]
    if not callable(function):
        raise ValueError(
            f"`optimizer` must be a function of the learning rate, got a {type(function).__name__}, which would ignore "
            "`config.schedule`: pass `optax.lion`, or `lambda learning_rate: ...`."
        )
    signature = inspect.signature(function)
    offered = ["num_workers"] if "num_workers" in signature.parameters else []
    try:
        signature.bind("learning_rate", **dict.fromkeys(offered), **options)
    except TypeError as error:
        taken = [argument for argument in list(signature.parameters)[1:] if argument not in offered]
        raise ValueError(
            f"the optimizer {name} must take the learning rate, and by name all of `config.optimizer_options` "
            f"({error}): its options are {', '.join(taken) or 'none'}, and the rate is --lr."
        ) from None
    return function, offered
