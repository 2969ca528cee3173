"""Reads YAML with limits on size and depth.

With aliases, ten lines of YAML can expand to a billion values, or refer to themselves without end.
"""

from typing import Any

import yaml

from crossover_jax.trainer.limits import MAX_CONFIG_VALUES, MAX_DEPTH

TOO_DEEP = f"values must be nested at most {MAX_DEPTH} deep"


class BoundedLoader(yaml.SafeLoader):
    """A YAML loader that refuses too large or too deep documents, before it constructs any value."""

    def get_single_node(self) -> Any:
        """Parse the document, and raise `yaml.MarkedYAMLError` if it is too large or deep with its aliases expanded."""
        try:
            root = super().get_single_node()
        except RecursionError:
            raise yaml.MarkedYAMLError(problem=TOO_DEEP) from None
        nodes: list[tuple[Any, int]] = [(root, 0)]
        for node, depth in nodes:  # breadth-first: the loop appends each node's children to the list
            if isinstance(node, yaml.SequenceNode):
                nodes += [(element, depth + 1) for element in node.value]
            elif isinstance(node, yaml.MappingNode):
                nodes += [(part, depth + 1) for pair in node.value for part in pair]
            if depth > MAX_DEPTH or len(nodes) > MAX_CONFIG_VALUES:
                too_many = f"it must have at most {MAX_CONFIG_VALUES:,} keys and values, with its aliases written out"
                raise yaml.MarkedYAMLError(
                    problem=TOO_DEEP if depth > MAX_DEPTH else too_many, problem_mark=node.start_mark
                )
        return root
