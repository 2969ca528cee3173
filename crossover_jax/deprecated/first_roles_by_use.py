"""Classifies weights as matrices, embeddings or heads by their use in a jaxpr, as version 0.7 did.

Runs of that version did not store their weights' roles, and need them to resume. So these rules must never change.

Each weight is tracked through the jaxpr until it is combined with an activation, a value that depends on the data. A
weight that is indexed is an embedding table. One that enters a matmul or a convolution is a matrix, and a matrix whose
result reaches no other matrix is a head. A `View` records how an intermediate array's axes map to those of a weight.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from crossover_jax._base.leaves import is_key, travels
from crossover_jax._jaxpr.evaluation import evaluate
from crossover_jax._jaxpr.reading import Equation, Program, bodies, open_jaxpr, scan_arguments
from crossover_jax._jaxpr.roles import Kind, Role
from crossover_jax._jaxpr.views import COPIES, NO_AXES, Axes, View, follow_gather, follow_operation, whole_view

_PRODUCTS = ("dot_general", "ragged_dot_general", "conv_general_dilated")
# Prefixes of reductions and comparisons. A weight that enters only these, as in a norm penalty, stays elementwise.
_SUMMARIES = ("reduce_", "arg", "cum", "eq", "ne", "lt", "le", "gt", "ge", "is_finite")


class _Value(NamedTuple):
    """An abstract value in a jaxpr: the weights that it derives from, and whether it depends on data."""

    views: frozenset[View] = frozenset()  # the weights of which this value is a view
    passed: frozenset[int] = frozenset()  # the argument indices of the matrices that were applied to produce it
    is_activation: bool = False
    is_one_hot: bool = False


def roles_of_arguments(program: Program, num_weights: int) -> list[Role]:
    """Classify a jaxpr's first `num_weights` arguments as matrices, embeddings or heads. The others are data."""
    arguments = open_jaxpr(program).invars
    weights = [_Value(frozenset({whole_view(i, len(_shape(x)))})) for i, x in enumerate(arguments[:num_weights])]
    # Random keys do not count as data, so a weight with added noise is not mistaken for an activation.
    data = [_Value(is_activation=not is_key(x.aval)) for x in arguments[num_weights:]]
    uses = _Uses()
    uses.of_program(program, [*weights, *data])
    return [uses.role(i) for i in range(num_weights)]


class _Uses:
    """An abstract interpreter of jaxprs that records how each weight is used."""

    def __init__(self) -> None:
        # Weights are identified by their index among the jaxpr's arguments.
        self.tables: dict[int, Role] = {}
        self.matrices: dict[int, Role] = {}  # the axes are those of the first product with an activation
        self.factors: dict[int, Role] = {}  # weights multiplied with other weights, as in a merged LoRA adapter
        self.experts: set[int] = set()  # indexed weights whose selected slices are used as matrices
        self.feeding: set[int] = set()  # matrices whose results reach another matrix, so they are not heads
        self.lost: set[int] = set()  # weights that could not be tracked through some operation
        self._results: dict[tuple, list[_Value]] = {}  # a cache, since nested loops interpret their bodies repeatedly

    def role(self, argument: int) -> Role:
        """Classify one weight as an embedding table, matrix, head or elementwise by its recorded uses."""
        if argument in self.tables and argument not in self.experts:
            return self.tables[argument]
        if matrix := self.matrices.get(argument) or self.factors.get(argument):
            return matrix if argument in self.feeding else matrix._replace(kind="head")
        return Role("unknown" if argument in self.lost else "elementwise")

    def of_program(self, program: Program, arguments: Sequence[_Value]) -> list[_Value]:
        """Interpret a jaxpr on abstract values, and cache the results."""
        call = open_jaxpr(program), *arguments
        if call not in self._results:
            self._results[call] = evaluate(program, arguments, self._of_equation, lambda value, variable: _Value())
        return self._results[call]

    def _of_equation(self, equation: Equation, *operands: _Value) -> list[_Value]:
        """Interpret one jaxpr equation by the rule for its primitive."""
        name = equation.primitive.name
        if name in _PRODUCTS:
            return [self._of_product(equation, *operands[:2])]
        if name == "gather" or (name == "dynamic_slice" and any(x.is_activation for x in operands[1:])):
            return [self._of_indexing(equation, operands)]
        if name == "scan":
            return self._of_scan(equation, operands)
        if name == "while":
            body_args = operands[equation.params["cond_nconsts"] :]
            return self._of_loop(
                equation.params["body_jaxpr"], body_args, equation.params["body_nconsts"], len(body_args)
            )
        if name == "cond":
            branches = [self.of_program(branch, operands[1:]) for branch in bodies(equation)]
            return [_join_values(*results) for results in zip(*branches, strict=True)]
        if body := _called_program(equation):
            return self.of_program(body, operands)
        if name == "optimization_barrier":
            return list(operands)
        return [self._of_other(equation, operands, result) for result in range(len(equation.outvars))]

    def _of_scan(self, equation: Equation, operands: Sequence[_Value]) -> list[_Value]:
        """Interpret a `scan`, whose body sees the scanned inputs without their leading axis."""
        num_consts, num_carried = scan_arguments(equation)
        carry_end = num_consts + num_carried
        slices = [_with_axes(x, lambda axes: axes[1:]) for x in operands[carry_end:]]
        results = self._of_loop(bodies(equation)[0], [*operands[:carry_end], *slices], num_consts, carry_end)
        return [*results[:num_carried], *(_with_axes(x, lambda axes: (NO_AXES, *axes)) for x in results[num_carried:])]

    def _of_loop(self, body: Program, arguments: Sequence[_Value], start: int, end: int) -> list[_Value]:
        """Interpret a loop's body until its carry, `arguments[start:end]`, reaches a fixed point."""
        arguments = list(arguments)
        while True:
            results = self.of_program(body, arguments)
            carried = [_join_values(*pair) for pair in zip(arguments[start:end], results, strict=False)]
            if carried == arguments[start:end]:
                return [*carried, *results[end - start :]]
            arguments[start:end] = carried

    def _of_indexing(self, equation: Equation, operands: Sequence[_Value]) -> _Value:
        """Interpret a gather or dynamic slice, and record weights that it uses as embedding tables."""
        array, *indices = operands
        before, after = _shape(equation.invars[0]), _shape(equation.outvars[0])
        is_gather = equation.primitive.name == "gather"
        # A single index that does not depend on data selects a layer from a stack, and is no embedding lookup.
        is_lookup = any(x.is_activation for x in indices) or math.prod(_shape(equation.invars[1])[:-1]) > 1
        views = set()
        for view in array.views:
            if is_gather:
                part, indexed = follow_gather(view, equation)
            else:
                part, indexed = view, view.along([d for d in range(len(before)) if before[d] != after[d]])
            views.add(part._replace(is_looked_up=view.is_looked_up or is_lookup))
            if is_lookup and not array.is_activation:
                self._note(self.tables, view, "table", indexed, NO_AXES.union(*view.axes) - indexed)
        return _combined(operands)._replace(views=frozenset(views), is_activation=array.is_activation or is_lookup)

    def _of_product(self, equation: Equation, left: _Value, right: _Value) -> _Value:
        """Interpret a matrix product or convolution, and record the input and output axes of its weights."""
        is_among_weights = all(x.views and not x.is_activation for x in (left, right))
        passed = set(left.passed | right.passed)
        for side, (factor, other) in enumerate([(left, right), (right, left)]):
            inputs, outputs = _dimensions(equation, side)
            is_layer = bool(inputs and outputs) and not factor.is_activation and not factor.is_one_hot
            for view in factor.views:
                axes = view.along(inputs), view.along(outputs)
                if (view.is_looked_up or view.is_modulated) and not other.is_activation:
                    continue  # embedded tokens or positions enter a layer
                if view.is_modulated:  # the weight was combined elementwise with an activation
                    if axes[0] - COPIES and axes[1] - COPIES:
                        self.lost.add(view.argument)
                elif other.is_one_hot and not view.is_looked_up:
                    self._note(self.tables, view, "table", *axes)
                elif view.argument in self.tables and not view.is_looked_up:
                    continue  # an embedding that is tied to the head remains a table
                elif self._note(self.factors if is_among_weights else self.matrices, view, "matrix", *axes):
                    passed.add(view.argument)
                    if view.is_looked_up:
                        self.experts.add(view.argument)
                    # A gradient inside the loss goes back through the transposed matrices.
                    first = self.matrices.get(view.argument)
                    is_layer = first is None or set(first.inputs) == axes[0]
            if is_layer and other.is_activation:
                self.feeding |= other.passed
        return _Value(passed=frozenset(passed), is_activation=not is_among_weights)

    def _of_other(self, equation: Equation, operands: Sequence[_Value], result: int) -> _Value:
        """Track weights through a primitive that has no rule of its own."""
        name = equation.primitive.name
        arrays = [i for i, x in enumerate(equation.invars) if _size(x) > 1 and travels(x.aval)]
        views = set()
        for i, operand in enumerate(operands):
            meets_activation = any(operands[j].is_activation for j in arrays if j != i)
            for view in operand.views:
                new = follow_operation(view, equation, i, result)
                if new is None:
                    if view.has_two_axes and not view.is_modulated and not name.startswith(_SUMMARIES):
                        self.lost.add(view.argument)
                elif not meets_activation:
                    views.add(new)
                elif view.has_two_axes:
                    views.add(new._replace(is_modulated=True))
        return _combined(operands)._replace(views=frozenset(views), is_one_hot=_is_one_hot(equation, operands))

    def _note(self, roles: dict[int, Role], view: View, kind: Kind, inputs: Axes, outputs: Axes) -> bool:
        """Record a weight's first use as a matrix. Return False if these axes do not make it one."""
        if not inputs or not outputs or inputs | outputs >= COPIES:
            return False
        if inputs & outputs:  # a reshape has cut across an axis
            self.lost.add(view.argument)
            return False
        roles.setdefault(view.argument, Role(kind, tuple(sorted(inputs)), tuple(sorted(outputs))))
        return True


def _dimensions(equation: Equation, side: int) -> tuple[list[int], list[int]]:
    """Return the contracting dimensions and the free dimensions of one operand of a product."""
    name, params = equation.primitive.name, equation.params
    if name == "conv_general_dilated":
        outputs, *inputs = params["dimension_numbers"].rhs_spec
        return (inputs, [outputs]) if side == 1 else ([], [])
    if name == "dot_general":
        (summed, batched), groups = params["dimension_numbers"], ()
    else:
        numbers = params["ragged_dot_dimension_numbers"]
        (summed, batched), groups = numbers.dot_dimension_numbers, numbers.rhs_group_dimensions if side else ()
    taken = {*summed[side], *batched[side], *groups}
    return list(summed[side]), [d for d in range(equation.invars[side].aval.ndim) if d not in taken]


def _called_program(equation: Equation) -> Program | None:
    """Return the jaxpr that an equation calls with its own operands and results, or None."""
    with contextlib.suppress(ValueError):  # for an opaque primitive, whose weights become "unknown"
        programs = bodies(equation)
        if len(programs) == 1:
            body = open_jaxpr(programs[0])
            if _ranks(body.invars) == _ranks(equation.invars) and _ranks(body.outvars) == _ranks(equation.outvars):
                return programs[0]
    return None


def _is_one_hot(equation: Equation, operands: Sequence[_Value]) -> bool:
    """Return whether an equation's result is a test for equality, possibly rearranged or scaled."""
    arrays = [i for i, x in enumerate(equation.invars) if _size(x) > 1]
    if len(arrays) != 1 or not operands[arrays[0]].is_one_hot:
        return equation.primitive.name == "eq"
    return follow_operation(whole_view(0, len(_shape(equation.invars[arrays[0]]))), equation, arrays[0], 0) is not None


def _combined(operands: Sequence[_Value]) -> _Value:
    """Return an abstract value that depends on all the matrices and data on which the operands depend."""
    passed = frozenset().union(*(x.passed for x in operands))
    return _Value(passed=passed, is_activation=any(x.is_activation for x in operands))


def _join_values(*values: _Value) -> _Value:
    """Join the abstract values of alternative branches or loop iterations."""
    views = functools.reduce(frozenset.union, (x.views for x in values))
    return _combined(values)._replace(views=views, is_one_hot=all(x.is_one_hot for x in values))


def _with_axes(value: _Value, change: Callable[[tuple[Axes, ...]], tuple[Axes, ...]]) -> _Value:
    """Apply `change` to the axes of each weight that an abstract value tracks."""
    return value._replace(views=frozenset(view._replace(axes=change(view.axes)) for view in value.views))


def _shape(variable: Any) -> tuple[int, ...]:
    return getattr(variable.aval, "shape", ())


def _size(variable: Any) -> int:
    """Return the number of elements of a jaxpr variable."""
    return math.prod(_shape(variable))


def _ranks(variables: Sequence[Any]) -> list[int]:
    return [len(_shape(variable)) for variable in variables]
