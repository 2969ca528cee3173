"""Whether a step reuses its temporaries' memory, by the kernel's count of page faults."""

import os
import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the allocator is not glibc's")

# In a process of its own, since the allocator must be set up before JAX starts, and stays so.
PROGRAM = """
import ctypes, resource, statistics, sys
import jax, jax.numpy as jnp
from crossover_jax.trainer.processes import allocator

PR_SET_THP_DISABLE = 41  # with huge pages, one fault would stand for hundreds
assert ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0

allocator.use_one_arena()
x = jnp.ones((4200, 8))
step = jax.jit(lambda x: (x @ x.T) @ x).lower(x).compile()
temporary_bytes = step.memory_analysis().temp_size_in_bytes
assert temporary_bytes > 64 * 2**20, "a thread's own arena could keep these temporaries"
allocator.keep_freed_memory()

def page_faults_of_step():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    step(x).block_until_ready()
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

# The median, since the heap grows in a few steps, and not only in the first ones.
page_faults = statistics.median(page_faults_of_step() for _ in range(int(sys.argv[1])))
print(page_faults * resource.getpagesize() / temporary_bytes)
"""


def faults_per_page(variables, num_steps):
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MALLOC_", "GLIBC_"))}
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(num_steps)], env=environment | variables, capture_output=True, text=True
    )
    assert process.returncode == 0, process.stderr
    return float(process.stdout)


@pytest.mark.full_compilation
def test_a_step_reuses_the_pages_of_earlier_steps():
    assert faults_per_page({}, num_steps=40) < 0.1


@pytest.mark.full_compilation
@pytest.mark.parametrize(("name", "value"), [("MALLOC_ARENA_MAX", "4"), ("GLIBC_TUNABLES", "glibc.malloc.arena_max=4")])
def test_an_allocator_that_the_user_has_set_up_is_left_alone(name, value):
    assert faults_per_page({name: value}, num_steps=15) > 0.9
