"""The suite's shortcuts through JAX's private functions give way when JAX changes these."""

import jax
import pytest

from tests.executables import wrap_compiler


@pytest.mark.parametrize("name", ["a_function_that_was_renamed", "backend_compile_and_load"])
def test_programs_compile_after_a_change_of_name_or_arguments(name, capsys):
    assert not wrap_compiler(name, lambda original: lambda one_argument: original(one_argument))
    assert name in capsys.readouterr().err
    assert jax.jit(lambda x: 3 * x)(2) == 6
