"""Classifies each weight as a hidden matrix, head, embedding table or elementwise, by its use in a traced loss.

Parameter names are not used. `classify_weights` interprets the jaxpr on abstract values (`weight_flow.Value`), and
follows each weight through reshapes and rescalings (`views.View`) until it is applied to an input.

A weight that is indexed is a *table*. One that enters a matmul or a convolution is a *matrix*, whose contracted axes
are its inputs. A matrix whose result reaches no other layer is a *head*. An axis *stacks* several matrices if it is
scanned, sliced, batched, or contracted with mixing coefficients (`mixtures.py`). Two weights that are multiplied with
each other, as in LoRA, are *factors*.

A *fixed* array is one that is not trained. A fixed matrix may be a frozen layer or a part of the loss. It counts as a
layer only after an *adapter*, a trained matrix that is added to a fixed layer.
"""

import contextlib
import enum
import math
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from crossover_jax._jaxpr.evaluation import evaluate
from crossover_jax._jaxpr.mixtures import (
    are_coefficients,
    find_remainders,
    gate_dimensions,
    remainders_after_sum,
    stack_matrix_axes,
)
from crossover_jax._jaxpr.products import PRODUCTS, Dimensions, Shape, multiply_sum_dimensions, product_dimensions
from crossover_jax._jaxpr.reading import Equation, Program, bodies, open_jaxpr, scan_arguments
from crossover_jax._jaxpr.views import (
    COPIES,
    NO_AXES,
    Axes,
    View,
    follow_gather,
    follow_operation,
    follow_reshape,
    follow_tile,
    whole_view,
)
from crossover_jax._jaxpr.weight_flow import (
    Source,
    Value,
    classify_argument,
    classify_constant,
    ignore_scales,
    is_plain_matrix,
    map_axes,
    merge_branches,
    merge_operands,
    propagate_operation,
    variable_shape,
)

Kind = Literal["matrix", "head", "table", "elementwise", "unknown"]
# Prefixes of reductions and comparisons. A weight that enters only these is elementwise, as in a penalty on its norm.
_SUMMARIES = ("reduce_", "arg", "cum", "eq", "ne", "lt", "le", "gt", "ge", "is_finite")


class Role(NamedTuple):
    """How a model uses a weight, and which of its axes are inputs and outputs.

    Attributes:
      kind: a hidden "matrix" or filter; a "head", whose result feeds no other matrix; a "table" whose rows are looked
        up; "elementwise", as biases and gains are; or "unknown".
      inputs: the axes that the product sums over, or along which a table is indexed.
      outputs: the axes of its result. All further axes stack matrices, as those of layers and experts do.

    >>> Role("matrix", inputs=(1,), outputs=(2, 3))  # [layers, width, heads, size of a head]
    Role(kind='matrix', inputs=(1,), outputs=(2, 3))
    """

    kind: Kind
    inputs: tuple[int, ...] = ()
    outputs: tuple[int, ...] = ()


class Findings(NamedTuple):
    """The roles of a loss's weights, and the doubtful cases, by the positions of the jaxpr's arguments."""

    roles: dict[int, Role]  # a convolution filter of any kind has its axes set, in case the kind is overridden
    doubtful_heads: list[int]  # a nonlinear function and a fixed matrix follow them, which may be a frozen layer
    doubtful_queries: list[int]  # factors of a matrix whose result weighs other activations, as attention does


def classify_weights(program: Program, weights: Sequence[int]) -> Findings:
    """Classify each weight of a traced loss as a hidden matrix, head, embedding table or elementwise.

    `weights` are their positions among the arguments. All other arguments are fixed.

    >>> import jax
    >>> import numpy as np
    >>> loss = lambda table, hidden, head, tokens: (table[tokens] @ hidden @ head.T).sum()
    >>> program = jax.make_jaxpr(loss)(np.ones((9, 4)), np.ones((4, 4)), np.ones((9, 4)), np.arange(3))
    >>> [tuple(role) for role in classify_weights(program, range(3)).roles.values()]
    [('table', (0,), (1,)), ('matrix', (0,), (1,)), ('head', (1,), (0,))]
    """
    variables = open_jaxpr(program).invars
    arguments = [classify_argument(variable) for variable in variables]
    for i in weights:
        arguments[i] = Value(Source.WEIGHTS, frozenset({whole_view(i, len(variable_shape(variables[i])))}))
    tracker = _WeightTracker([variable_shape(variable) for variable in variables])
    tracker.visit_program(program, arguments)
    roles = {i: tracker.role(i) for i in weights}
    heads = [i for i in weights if roles[i].kind == "head" and i in tracker.feeding_fixed]
    return Findings(roles, heads, [i for i in weights if roles[i].kind == "matrix" and tracker.attending.get(i)])


class _Claim(enum.IntEnum):
    """How much a matmul's operand looks like a weight matrix. The higher of two is the layer, the other its input."""

    NONE = 0  # an activation, or a fixed array
    WEIGHT = 1  # a weight that is no matrix: a vector, rows of a table, or copies for a batch
    MIXED_MATRIX = 2  # merged with a fixed array, or chosen by indices
    MATRIX = 3


class _Operand(NamedTuple):
    """One operand of a matmul: what it is made of, and which of its dimensions are contracted."""

    value: Value
    dimensions: Dimensions

    def matrix_axes(self, view: View) -> tuple[Axes, Axes]:
        """Return the axes of a weight that the matmul contracts, and those that it keeps."""
        return view.along(self.dimensions.inputs), view.along(self.dimensions.outputs)

    def is_matrix(self, view: View) -> bool:
        """Return whether the matmul uses this weight as a matrix, with both input and output axes."""
        inputs, outputs = self.matrix_axes(view)
        has_sides = bool(inputs or outputs) if view.as_factor else bool(inputs and outputs)
        return has_sides and not view.is_modulated and not inputs | outputs >= COPIES

    def drop_gate_dimensions(self, other: "_Operand") -> "_Operand":
        """Stop counting as inputs the dimensions that are contracted only with a mixture's gates.

        Against `gates[:, :, None] * x[:, None]`, these dimensions stack matrices.
        """
        pairs = zip(self.dimensions.inputs, other.dimensions.inputs, strict=False)
        gates = gate_dimensions(other.value)
        inputs = [own for own, theirs in pairs if theirs not in gates]
        return self._replace(dimensions=self.dimensions._replace(inputs=inputs)) if inputs else self

    @property
    def claim(self) -> _Claim:
        """How much this operand looks like the matmul's weight matrix, rather than its input."""
        value = self.value
        views = [view for view in value.views if value.is_weight or (view.is_looked_up and not view.is_modulated)]
        is_pure = value.source == Source.WEIGHTS
        if any(map(self.is_matrix, views)):
            return _Claim.MATRIX if is_pure else _Claim.MIXED_MATRIX
        if is_pure and not views:  # its axes are lost, as those of an inverse are
            return _Claim.MATRIX
        return _Claim.WEIGHT if views or value.is_weight else _Claim.NONE

    @property
    def is_fixed_layer(self) -> bool:
        """Whether this operand is a frozen dense matrix or convolution filter.

        A filter with one input channel does not count: it blurs or pools, as the window of SSIM does.
        """
        is_dense = bool(self.dimensions.inputs and self.dimensions.outputs) and not self.dimensions.has_one_channel
        return is_dense and self.value.source == Source.FIXED and not self.value.is_one_hot


class _WeightTracker:
    """An abstract interpreter of a loss's jaxpr, which records how each weight is used."""

    def __init__(self, shapes: Sequence[Shape]) -> None:
        self.shapes = shapes
        # All of the following are keyed by a weight's position among the arguments.
        self.tables: dict[int, Role] = {}
        self.matrices: dict[int, Role] = {}  # the role in the first matmul with an input
        # The role after spectral normalization, whose own matmuls only estimate the norm.
        self.normalized: dict[int, Role] = {}
        self.factors: dict[int, Role] = {}  # weights that are multiplied by other weights
        self.merged: dict[int, Role] = {}  # the factors whose product is a layer, as that of an adapter is
        self.grouped: dict[int, Role] = {}  # filters that are no single matrix
        self.stacks: dict[int, tuple[Axes, Role]] = {}  # mixtures, with the axes that their first product has summed
        self.experts: set[int] = set()  # tables whose entries are matrices
        self.added: set[int] = set()  # weights that are added to an activation, as learned queries are
        self.feeding: set[int] = set()  # matrices whose result feeds another layer
        self.recurrent: set[int] = set()  # matrices that feed themselves, as a stack of layers does
        # Matrices that are also used transposed. In a power iteration they feed themselves without being a stack.
        self.transposed: set[int] = set()
        self.feeding_fixed: set[int] = set()  # matrices that a nonlinearity and a fixed matrix follow
        self.last_factors: set[int] = set()  # factors of a merged layer that its input is not contracted with
        # For each last factor, whether a nonlinear function comes before their result first meets another activation.
        self.attending: dict[int, bool] = {}
        self.lost: set[int] = set()  # weights whose axes could not be followed
        self._results: dict[tuple, list[Value]] = {}  # a cache, because nested loops repeat their bodies

    def role(self, argument: int) -> Role:
        """Classify a weight as a hidden matrix, head, embedding table or elementwise, from its recorded uses."""
        matrix = self._first_use(argument)
        if argument in self.stacks:
            summed, stack = self.stacks[argument]
            if matrix is None or summed in (set(matrix.inputs), set(matrix.outputs)):
                matrix = stack
        if matrix is None or matrix.kind == "elementwise":
            return self.grouped.get(argument) or Role("unknown" if argument in self.lost else "elementwise")
        if matrix.kind != "matrix":
            return matrix
        is_hidden = argument in self.feeding or (argument in self.recurrent and argument not in self.transposed)
        return matrix if is_hidden else matrix._replace(kind="head")

    def _first_use(self, argument: int) -> Role | None:
        """Return the role that a weight has in its first lookup or matmul, or None if it has neither."""
        if argument in self.tables and argument not in self.experts:
            return self.tables[argument]
        matrix = self.normalized.get(argument) or self.matrices.get(argument)
        if matrix is None and argument not in self.added:
            return self.merged.get(argument) or self.factors.get(argument)
        return matrix

    def visit_program(self, program: Program, arguments: Sequence[Value]) -> list[Value]:
        """Follow the weights through a jaxpr, and return what each result is made of."""
        call = open_jaxpr(program), *arguments
        if call not in self._results:
            self._results[call] = evaluate(program, arguments, self._visit_equation, classify_constant)
        return self._results[call]

    def _visit_equation(self, equation: Equation, *operands: Value) -> list[Value]:
        """Follow the weights through one equation, by the rule for its primitive."""
        name = equation.primitive.name
        if name in PRODUCTS:
            left, right = map(_Operand, operands, product_dimensions(equation))
            if not left.dimensions.inputs and not right.dimensions.inputs:
                return [_visit_outer_product(equation, [left, right])]
            return [self._visit_product(left.drop_gate_dimensions(right), right.drop_gate_dimensions(left))]
        if name == "reduce_sum" and (factors := _summed_factors(equation, operands[0])):
            return [self._visit_product(*factors)]
        if name == "gather" or (name == "dynamic_slice" and any(x.source & Source.FIXED for x in operands[1:])):
            return [self._visit_indexing(equation, operands)]
        if name == "scan":
            return self._visit_scan(equation, operands)
        if name == "while":
            read = operands[equation.params["cond_nconsts"] :]
            return self._visit_loop(equation.params["body_jaxpr"], read, equation.params["body_nconsts"], len(read))
        if name == "cond":
            branches = [self.visit_program(branch, operands[1:]) for branch in bodies(equation)]
            return [merge_branches(*results) for results in zip(*branches, strict=True)]
        if name == "jit" and equation.params["name"] == "_resize":  # the products of `jax.image.resize` interpolate
            return [operands[-1]._replace(terms=())]
        if body := _called_program(equation):
            return self.visit_program(body, operands)
        if name == "optimization_barrier":
            return list(operands)
        return [self._visit_other(equation, operands, result) for result in range(len(equation.outvars))]

    def _visit_scan(self, equation: Equation, operands: Sequence[Value]) -> list[Value]:
        """Follow the weights through a `scan`, which slices the leading axis of stacked layers."""
        num_consts, num_carried = scan_arguments(equation)
        end = num_consts + num_carried
        slices = [map_axes(x, lambda axes: axes[1:]) for x in operands[end:]]
        results = self._visit_loop(bodies(equation)[0], [*operands[:end], *slices], num_consts, end)
        return [*results[:num_carried], *(map_axes(x, lambda axes: (NO_AXES, *axes)) for x in results[num_carried:])]

    def _visit_loop(self, body: Program, arguments: Sequence[Value], start: int, end: int) -> list[Value]:
        """Follow the weights through a loop's body until its carry reaches a fixed point.

        The arguments from `start` to `end` are carried.
        """
        arguments = list(arguments)
        while True:
            results = self.visit_program(body, arguments)
            carried = [merge_branches(*pair) for pair in zip(arguments[start:end], results, strict=False)]
            if carried == arguments[start:end]:
                return [*carried, *results[end - start :]]
            arguments[start:end] = carried

    def _visit_indexing(self, equation: Equation, operands: Sequence[Value]) -> Value:
        """Follow the weights through a gather or dynamic slice, and record those used as embedding tables."""
        array, *indices = operands
        before, after = variable_shape(equation.invars[0]), variable_shape(equation.outvars[0])
        is_gather = equation.primitive.name == "gather"
        is_by_data = any(x.source & Source.FIXED for x in indices)
        # A single index that does not depend on the data selects a layer from a stack, and is not an embedding lookup.
        is_lookup = is_by_data or math.prod(variable_shape(equation.invars[1])[:-1]) > 1
        views = set()
        for view in array.views:
            if is_gather:
                part, indexed = follow_gather(view, equation)
                if before == after and not is_by_data:  # rows or columns in another order
                    part = view
            else:
                part, indexed = view, view.along([d for d in range(len(before)) if before[d] != after[d]])
            views.add(part._replace(is_looked_up=view.is_looked_up or is_lookup))
            if is_lookup and array.is_weight:
                self._record_role(self.tables, view, "table", *_table_axes(view, indexed))
        value = merge_operands(operands)._replace(views=frozenset(views), is_one_hot=array.is_one_hot)
        takes_rows = is_gather and is_lookup and 0 in equation.params["dimension_numbers"].start_index_map
        for remainder in array.remainders if takes_rows else ():
            indexed = follow_gather(remainder, equation)[1]
            if indexed and not remainder.is_modulated:
                self._record_stack(remainder, "table", indexed, NO_AXES.union(*remainder.axes) - indexed - COPIES)
        return value._replace(source=Source.ACTIVATION) if is_lookup and array.is_weight else value

    def _visit_product(self, left: _Operand, right: _Operand) -> Value:
        """Follow the weights through a matmul or convolution, including mixtures of stacked matrices."""
        value, remainders = self._visit_contraction(left, right), set()
        for operand, other in [(left, right), (right, left)]:
            remainders.update(find_remainders(*operand, is_mixed=are_coefficients(*other)))
            if stacks := self._find_stacks(operand, other):
                self.feeding |= other.value.passed - stacks
                value = value._replace(passed=value.passed | stacks)
        return value._replace(remainders=frozenset(remainders))

    def _find_stacks(self, operand: _Operand, other: _Operand) -> set[int]:
        """Record and return the weights that this matmul shows to be mixtures of stacked matrices."""
        stacks = set()
        whole = {view.argument for view in operand.value.views if not view.as_factor}  # as in `w - w.mean(0)`
        for remainder in operand.value.remainders:
            sides = stack_matrix_axes(remainder, operand.dimensions, other.value)
            is_with_input = remainder.is_modulated or other.claim < _Claim.MIXED_MATRIX
            if sides and is_with_input and remainder.argument not in whole:
                self._record_stack(remainder, "matrix", *sides)
                stacks.add(remainder.argument)
        return stacks

    def _record_stack(self, remainder: View, kind: Kind, inputs: Axes, outputs: Axes) -> None:
        """Record that a weight is a stack of matrices or tables, with these input and output axes."""
        assert remainder.as_factor is not None
        is_clear = outputs and not inputs & outputs  # a reshape may have cut across the axes
        role = Role(kind, tuple(sorted(inputs)), tuple(sorted(outputs))) if is_clear else Role("unknown")
        self.stacks.setdefault(remainder.argument, (remainder.as_factor[0], role))

    def _visit_contraction(self, left: _Operand, right: _Operand) -> Value:
        """Decide which operand of a matmul is the layer and which its input, and record the layer's weights."""
        if left.claim == right.claim == _Claim.MATRIX and left.dimensions.in_result is not None:
            return self._visit_weight_product(left, right)
        value = merge_operands([left.value, right.value])
        layer, other = (left, right) if left.claim > right.claim else (right, left)
        if layer.claim <= _Claim.WEIGHT and (left.is_fixed_layer or right.is_fixed_layer):
            self.feeding |= value.activated & value.adapters
            self.feeding_fixed |= value.activated
            value = value._replace(is_after_fixed_layer=True)
        for operand in (left, right):
            for view in operand.value.views:
                inputs, outputs = operand.matrix_axes(view)
                is_for_each_example = view.is_modulated and inputs and outputs and not inputs | outputs >= COPIES
                if is_for_each_example and (operand is layer or layer.claim == _Claim.NONE):
                    self.lost.add(view.argument)
        if layer.claim == _Claim.NONE:
            if left.value.is_activation and right.value.is_activation:
                for factor in (value.passed & self.last_factors) - self.feeding - value.adapters:
                    self.attending.setdefault(factor, factor in value.activated)
            return value
        applied = self._record_layer(layer, other.value)
        value = value._replace(source=Source.ACTIVATION, passed=value.passed | applied)
        if layer.value.source == Source.MERGED:
            return value._replace(adapters=value.adapters | applied, is_after_fixed_layer=True)
        return value

    def _record_layer(self, layer: _Operand, other: Value) -> frozenset[int]:
        """Record the roles of a layer's weights, and which layers feed it. Returns the weights that are matrices."""
        applied = set()
        is_forward = bool(layer.dimensions.inputs)
        for view in layer.value.views:
            argument = view.argument
            inputs, outputs = (_axes_ignoring_broadcasts(view, dimensions) for dimensions in layer.dimensions[:2])
            if view.is_modulated:
                continue
            if (num_groups := layer.dimensions.num_groups) > 1:
                # `vmap` turns stacked filters into a grouped convolution. In any other grouped convolution the groups
                # divide an axis, which a `Role` cannot express.
                stacking = [axis for axis in sorted(outputs - COPIES) if self.shapes[argument][axis] == num_groups]
                if len(outputs) > 1 and stacking:
                    outputs -= {stacking[0]}
                elif layer.dimensions.has_one_channel:  # a depthwise filter only scales shifted inputs
                    self._record_role(self.grouped, view, "elementwise", inputs, outputs)
                    return frozenset()
                else:
                    self.lost.add(argument)
                    self._record_role(self.grouped, view, "unknown", inputs, outputs)
                    continue
            is_first_factor = False
            if view.as_factor and (inputs or outputs):
                summed, kept = view.as_factor
                is_first_factor = inputs >= kept
                if not inputs:
                    self.last_factors.add(argument)
                inputs, outputs = (kept, summed) if is_first_factor else (summed, kept)
            if other.is_one_hot and not view.is_looked_up and not view.as_factor:
                self._record_role(self.tables, view, "table", inputs, outputs)
                continue
            if argument in self.tables and not view.is_looked_up:
                continue  # tied to the head, and still a table
            roles = self.normalized if view.is_normalized else self.merged if view.as_factor else self.matrices
            if self._record_role(roles, view, "matrix", inputs, outputs):
                applied.add(argument)
                if view.is_looked_up:
                    self.experts.add(argument)
                # A gradient inside the loss goes back through the transposed matrices.
                is_forward = set(roles[argument].inputs) == inputs
                if not is_forward:
                    self.transposed.add(argument)
                elif is_first_factor:
                    self.feeding.add(argument)
        if is_forward:
            self.feeding |= other.passed - applied
            self.recurrent |= other.passed & applied
        return frozenset(applied)

    def _visit_weight_product(self, left: _Operand, right: _Operand) -> Value:
        """Follow a matmul of two weights, such as LoRA's factors, whose result counts as a weight again."""
        value = merge_operands([left.value, right.value])
        views, passed = set(), set(value.passed)
        for operand, other in [(left, right), (right, left)]:
            assert operand.dimensions.in_result is not None
            for view in filter(operand.is_matrix, operand.value.views):
                summed, kept = operand.matrix_axes(view)
                axes = tuple(NO_AXES if d is None else view.axes[d] for d in operand.dimensions.in_result)
                if view.as_factor is None:
                    if self._record_role(self.factors, view, "matrix", summed, kept):
                        views.add(view._replace(axes=axes, as_factor=(summed, kept)))
                        passed.add(view.argument)
                elif kept:
                    views.add(view._replace(axes=axes))
                elif all(view.argument != each.argument for each in other.value.views):  # between two other factors
                    self.feeding.add(view.argument)
        return value._replace(views=frozenset(views), passed=frozenset(passed))

    def _visit_other(self, equation: Equation, operands: Sequence[Value], result: int) -> Value:
        """Follow the weights' axes through an elementwise, reshaping, reducing or unknown operation."""
        name = equation.primitive.name
        operands = ignore_scales(equation, operands)
        views = []
        for i, operand in enumerate(operands):
            for view in operand.views:
                if name == "reshape":
                    new = follow_reshape(view, equation, self.shapes[view.argument])
                elif name == "tile":
                    new = follow_tile(view, equation)
                else:
                    new = follow_operation(view, equation, i, result)
                if new is None:
                    if view.has_two_axes and not view.is_modulated and not name.startswith(_SUMMARIES):
                        self.lost.add(view.argument)
                    continue
                if name == "add" and operand.is_weight and not view.as_factor and operands[1 - i].is_activation:
                    self.added.add(view.argument)
                    if view.is_normalized:  # as a bias of two axes is
                        self.normalized.setdefault(view.argument, Role("elementwise"))
                views.append((i, new))
        kept = {follow_operation(view, equation, i, result) for i, x in enumerate(operands) for view in x.remainders}
        if name == "reduce_sum":
            kept.update(
                remainders_after_sum(operands[0], len(variable_shape(equation.invars[0])), equation.params["axes"])
            )
        return propagate_operation(equation, operands, views)._replace(remainders=frozenset(filter(None, kept)))

    def _record_role(self, roles: dict[int, Role], view: View, kind: Kind, inputs: Axes, outputs: Axes) -> bool:
        """Record a weight's role unless it has one. Returns False if these axes do not make it a matrix."""
        if not inputs - COPIES or not outputs - COPIES:
            return False
        if inputs & outputs or inputs | outputs >= COPIES:  # a reshape has cut across an axis, or joined its copies
            self.lost.add(view.argument)
            return False
        roles.setdefault(view.argument, Role(kind, tuple(sorted(inputs)), tuple(sorted(outputs))))
        return True


def _visit_outer_product(equation: Equation, operands: Sequence[_Operand]) -> Value:
    """Follow the weights through a `dot_general` that contracts nothing, such as `einsum("io,o->io", w, gains)`."""
    terms, views = [], []
    for i, (value, dimensions) in enumerate(operands):
        dims, shape = dimensions.in_result or [], variable_shape(equation.invars[i])
        terms.append((_align_with_result(value, dims, NO_AXES), tuple(1 if d is None else shape[d] for d in dims)))
        views += [(i, view) for view in _align_with_result(value, dims, COPIES).views]
    return propagate_operation(equation, [value for value, _ in terms], views)._replace(terms=tuple(terms))


def _align_with_result(value: Value, places: Sequence[int | None], new: Axes) -> Value:
    """Move an operand's tracked axes to their positions in a product's result, and fill the others with `new`."""
    return map_axes(value, lambda axes: tuple(new if d is None else axes[d] for d in places))


def _table_axes(view: View, indexed: Axes) -> tuple[Axes, Axes]:
    """Return the axes along which an embedding table is indexed, and those of the rows that it gives.

    If the table is a product of two factors, only the indexed one is a table. The other gets no axes here, because it
    acts as a matrix on the rows.
    """
    if view.as_factor:
        summed, kept = view.as_factor
        return (kept, summed) if indexed else (NO_AXES, NO_AXES)
    return indexed, NO_AXES.union(*view.axes) - indexed


def _summed_factors(equation: Equation, value: Value) -> list[_Operand]:
    """Return the operands of a matmul that is spelled as `(x[:, :, None] * w).sum(1)`, and none for any other sum."""
    if not value.terms:
        return []
    operands = [
        _Operand(factor, multiply_sum_dimensions(shape, other_shape, equation.params["axes"]))
        for (factor, shape), (_, other_shape) in (value.terms, value.terms[::-1])
    ]
    has_matrix = any(x.is_matrix(view) and is_plain_matrix(view) for x in operands for view in x.value.views)
    has_stack = any(
        stack_matrix_axes(remainder, x.dimensions, other.value)
        for x, other in (operands, operands[::-1])
        for remainder in x.value.remainders
    )
    return operands if has_matrix or has_stack else []


def _axes_ignoring_broadcasts(view: View, dimensions: Sequence[int]) -> Axes:
    """Return the weight's axes in these dimensions of a value, ignoring broadcasts along all but the first.

    Copies along the first dimension are for a batch; others are shared heads.
    """
    return NO_AXES.union(*(view.axes[d] - COPIES if d else view.axes[d] for d in dimensions))


def _called_program(equation: Equation) -> Program | None:
    """Return the jaxpr that an equation calls, or None if it is no plain call.

    A call has only one body, with the equation's own operands and results.
    """
    with contextlib.suppress(ValueError):  # it cannot be looked into, so its weights are unknown
        programs = bodies(equation)
        if len(programs) == 1:
            body = open_jaxpr(programs[0])
            if _ranks(body.invars) == _ranks(equation.invars) and _ranks(body.outvars) == _ranks(equation.outvars):
                return programs[0]
    return None


def _ranks(variables: Sequence[Any]) -> list[int]:
    """Return the number of dimensions of each jaxpr variable."""
    return [len(variable_shape(variable)) for variable in variables]
