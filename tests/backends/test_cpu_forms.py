"""The forms for CPUs against numpy, and what other platforms get against plain JAX."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.backends.cpu_forms import all_finite, concatenate, unpack
from crossover_jax.commands.device_checks import _largest_errors
from tests.backends.test_gpu_overlap import compiled_for
from tests.gpus import all_reduce_operations

SHAPES = [(2, 3), (), (0, 4), (5,)]


@pytest.mark.parametrize("count", [1, 2, 9, 120])
def test_leaves_are_packed_and_unpacked_in_order(count):
    shapes = (SHAPES * count)[:count]
    rng = np.random.default_rng(0)
    leaves = [rng.normal(size=(3, *shape)).astype(np.float32) for shape in shapes]
    vectors = [leaf.reshape(3, -1) for leaf in leaves]
    packed = jax.jit(jax.vmap(concatenate))([vector for vector in vectors if vector.size])
    np.testing.assert_array_equal(packed, np.concatenate(vectors, 1))
    jax.tree.map(np.testing.assert_array_equal, jax.jit(jax.vmap(lambda x: unpack(x, shapes)))(packed), leaves)


def test_gradients_pass_through_packing():
    def reversed_sum(vector):
        return concatenate(unpack(vector, [(1,)] * 10)[::-1]) @ jnp.arange(10.0)

    np.testing.assert_array_equal(jax.jit(jax.grad(reversed_sum))(jnp.ones(10)), np.arange(10.0)[::-1])


@pytest.mark.full_compilation
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16, jnp.float16, jnp.complex64])
def test_one_bad_value_is_found_in_its_worker_alone(dtype):
    largest = jnp.finfo(dtype).max
    for position in (0, 500, 1000):
        values = np.ones((6, 1001), dtype)
        values[:, position] = [0, np.nan, largest, np.inf, -largest, -np.inf]
        verdicts = jax.jit(jax.vmap(all_finite))([np.ones((6, 0)), values, np.ones(6)])
        np.testing.assert_array_equal(verdicts, np.isfinite(values).all(1))


@pytest.mark.full_compilation
@pytest.mark.parametrize("num_devices", [1, 4, 8], ids=["simulated", "mesh", "two devices each"])
def test_a_nan_in_a_large_leaf_reaches_no_worker(num_devices):
    workers = (
        4 if num_devices == 1 else cj.make_mesh(4, {"data": num_devices // 4}, devices=jax.devices()[:num_devices])
    )
    algorithm = cj.crossover_sgd(optax.sgd(1.0), 4)
    grads = np.ones((4, 30_000), np.float32)
    grads[2, 777] = np.nan
    update = cj.per_worker(lambda x, g: algorithm.update(g, algorithm.init(x), x, 0)[0], workers, donate=False)
    np.testing.assert_array_equal(np.asarray(update(np.zeros_like(grads), grads)).sum(0), -3)


@pytest.mark.full_compilation
def test_the_doctor_sees_a_nan_in_a_large_leaf():
    values = np.ones((2, 30_000), np.float32)
    values[1, 777] = np.nan
    np.testing.assert_array_equal(jax.jit(_largest_errors)(values, np.zeros_like(values)), values.max(1))


@pytest.mark.gpus
@pytest.mark.full_compilation
@pytest.mark.parametrize("name", ["after", "float32"])
def test_gpus_look_for_a_nan_in_shards_by_no_maximum_of_floats(name):
    """NCCL's maximum drops a NaN."""
    text, _ = compiled_for(name, "a100", 2)
    reducers = all_reduce_operations(text)
    assert ("pred", "and") in reducers
    assert ("f32", "maximum") not in reducers


def test_tpus_get_the_text_of_the_plain_forms():
    def text(function):
        traced = jax.jit(lambda x: function(x)).trace([jnp.ones(2)] * 10)
        return traced.lower(lowering_platforms=("tpu",)).as_text()

    assert text(concatenate) == text(jnp.concatenate)
    assert text(all_finite) == text(lambda xs: jnp.stack([jnp.isfinite(abs(x).max(initial=0)) for x in xs]).all())


@pytest.mark.parametrize("is_simulated", [False, True])
def test_no_kernel_of_an_update_reads_or_numbers_all_leaves(is_simulated):
    workers = 4 if is_simulated else cj.make_mesh(4, devices=jax.devices()[:4])
    algorithm = cj.crossover_sgd(optax.sgd(0.1), 4)
    leaves = [np.ones((4, 8, 8), np.float32)] * 40
    update = cj.per_worker(
        lambda step, x, g: algorithm.update(g, algorithm.init(x), x, step), workers, "step", donate=False
    )
    text = update.lower(0, leaves, leaves).compile().as_text()
    kernels = re.findall(r"%(?!wrapped_concatenate)\S+ = .* fusion\((.*?)\)", text)  # that one only copies
    assert max(operands.count("%") for operands in kernels) < 20
    assert len(set(re.findall(r"slice=\{.*?\}", text))) < 20
