"""docs/limits.md lists the limits of the core and of the extensions."""

import pathlib
import re

from crossover_jax.sweeps import arms
from crossover_jax.trainer import limits


def test_the_table_in_the_docs_has_every_limit():
    page = (pathlib.Path(__file__).parents[1] / "docs/limits.md").read_text()
    stated = {
        name: int(value.replace(",", "")) for value, name in re.findall(r"\| ([\d,]+)[^|]*\| `(MAX_\w+)` \|", page)
    }
    assert stated == {name: value for name, value in (vars(limits) | vars(arms)).items() if name.startswith("MAX_")}
