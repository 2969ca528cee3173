"""Runs chat templates in Jinja's sandbox, with the extensions of transformers and limits on time and output size."""

import json
import time
from collections.abc import Iterable
from typing import Any, ClassVar, NoReturn

import jinja2
import jinja2.ext
import jinja2.parser
import jinja2.runtime
import jinja2.sandbox
from jinja2 import nodes

from crossover_jax.trainer.limits import MAX_RENDER_SECONDS, MAX_RENDERED, OverBudget

CHECKS_PER_CLOCK_READ = 64  # budget checks between two readings of the clock
SEQUENCES = (str, list, tuple)
MAX_BITS = 2**14  # largest size of an integer; Python refuses to print longer ones


class Sandbox(jinja2.sandbox.ImmutableSandboxedEnvironment):
    """The Jinja environment of one chat template. `origin` names the template's file in error messages."""

    intercepted_binops = frozenset(("*", "**"))

    def __init__(self, origin: str):
        extensions = [_GenerationTags, jinja2.ext.loopcontrols]
        super().__init__(trim_blocks=True, lstrip_blocks=True, extensions=extensions, optimized=False)
        self._origin = origin
        self._num_steps = 0
        self._deadline = 0.0
        self.filters["budgeted"] = self._check_budget
        self.filters["tojson"] = _tojson

    def compile_with_budget(self, source: str) -> jinja2.Template:
        """Compile a template that checks its time and size limits at each loop pass, macro call and assignment."""

        def budgeted(value: nodes.Node) -> nodes.Filter:
            return nodes.Filter(value, "budgeted", [], [], None, None, lineno=value.lineno)

        tree = self.parse(source)
        for block in [*tree.find_all(nodes.For), *tree.find_all(nodes.Macro)]:
            block.body.insert(0, nodes.ExprStmt(budgeted(nodes.Const(None)), lineno=block.lineno))
        for assignment in list(tree.find_all(nodes.Assign)):
            assignment.node = budgeted(assignment.node)
        tree.set_environment(self)
        return self.from_string(tree)

    def render(self, template: jinja2.Template, variables: dict[str, Any]) -> str:
        """Render a template within the limits on time and size.

        Raises `OverBudget`, or any error that the template raises.
        """
        self._num_steps = 0
        # `Template.render` would merge the globals again for each call, which takes longer than a short chat does.
        return self.concat(template.root_render_func(template.new_context(variables, shared=True)))

    def concat(self, parts: Iterable[str]) -> str:  # pyrefly: ignore  # Jinja's is "".join
        """Join rendered parts, or raise `OverBudget` if the text grows too long."""
        kept = []
        size = 0
        for part in parts:
            size += len(part)
            if size > MAX_RENDERED:
                raise self._make_length_error()
            kept.append(part)
        return "".join(kept)

    def call_binop(self, context: jinja2.runtime.Context, operator: str, left: Any, right: Any) -> Any:
        """Evaluate `*` or `**` in a template, unless the result would be huge."""
        if isinstance(left, int) and isinstance(right, int):
            bits = left.bit_length() * right if operator == "**" else left.bit_length() + right.bit_length()
            if bits > MAX_BITS:
                raise OverflowError("a number is too large")
        for repeated, times in ((left, right), (right, left)):
            if isinstance(repeated, SEQUENCES) and isinstance(times, int) and len(repeated) * times > MAX_RENDERED:
                raise self._make_length_error()
        return super().call_binop(context, operator, left, right)

    def _check_budget(self, value: Any) -> Any:
        """Pass a value through, or raise `OverBudget` if it is too long or the rendering has run out of time."""
        if type(value) in SEQUENCES and len(value) > MAX_RENDERED:
            raise self._make_length_error()
        self._num_steps += 1
        if self._num_steps == CHECKS_PER_CLOCK_READ:  # only now, so that short renderings never read the clock
            self._deadline = time.thread_time() + MAX_RENDER_SECONDS
        elif self._num_steps % CHECKS_PER_CLOCK_READ == 0 and time.thread_time() > self._deadline:
            raise self._make_budget_error(f"{MAX_RENDER_SECONDS} seconds")
        return value

    def _make_length_error(self) -> OverBudget:
        return self._make_budget_error(f"{MAX_RENDERED:,} characters")

    def _make_budget_error(self, limit: str) -> OverBudget:
        return OverBudget(
            f"the chat template in the model's {self._origin} must render a chat within {limit}, and takes more: "
            "correct its loops, or split the chat"
        )


class _GenerationTags(jinja2.ext.Extension):
    """Implements `{% generation %}…{% endgeneration %}`, with which a template marks the assistant's text.

    The body is printed between the variables `generation_open` and `generation_close`. They are undefined, and print
    nothing, unless the caller sets them to markers in order to locate the body.
    """

    tags: ClassVar[set[str]] = {"generation"}  # pyrefly: ignore  # Jinja declares it for instances

    def parse(self, parser: jinja2.parser.Parser) -> nodes.Node:
        """Parse a `generation` block, and surround its body with the two marker variables."""
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        opening = nodes.Output([nodes.Name("generation_open", "load")])
        closing = nodes.Output([nodes.Name("generation_close", "load")])
        return nodes.Scope([opening, *body, closing]).set_lineno(line)


def _tojson(
    value: Any, ensure_ascii: bool = False, indent: int | None = None, separators: Any = None, sort_keys: bool = False
) -> str:
    """Serialize to JSON as transformers does. Jinja's own filter sorts keys and escapes HTML."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def raise_exception(message: str) -> NoReturn:
    """Raise the error by which a chat template refuses a conversation."""
    raise jinja2.TemplateError(message)
