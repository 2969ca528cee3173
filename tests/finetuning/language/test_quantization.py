"""A frozen base in 8 or 4 bits."""

import hashlib
from functools import partial

import jax
import ml_dtypes
import numpy as np
import pytest

from crossover_jax.finetuning.huggingface import quantized, tensors
from crossover_jax.finetuning.models import quantization
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer.models import target
from tests.finetuning.language import tiny
from tests.finetuning.language.test_model import config_of, ours

NAME = "model.layers.0.mlp.up_proj"
BITSANDBYTES = "95a84f3e30a6a35f"  # `digest_of` its codes, scales and values for `matrix()`


def matrix(columns=192):
    values = tiny.random("matrix").standard_t(4, (40, columns)).astype(ml_dtypes.bfloat16)
    values[3] = 0
    return values


def digest_of(*arrays):
    return hashlib.sha256(b"".join(np.asarray(array).tobytes() for array in arrays)).hexdigest()[:16]


def parts(kind, values):
    codes = quantization.compute_codes(kind, values)
    scales = quantization.compute_scales(kind, values)
    dequantize = jax.jit(partial(quantization.dequantize, kind, columns=values.shape[1], dtype="float32"))
    return codes, scales, dequantize(codes, scales)


def test_nf4_has_the_bits_stored_of_bitsandbytes():
    assert digest_of(*parts("nf4", matrix())) == BITSANDBYTES


@pytest.mark.slow
def test_nf4_has_the_bits_of_bitsandbytes(tmp_path):
    theirs = tiny.ask_oracle({"nf4": {"matrix": matrix().astype(float).tolist()}}, tmp_path)["nf4"]
    theirs = [theirs[name] for name in ("codes", "scales", "values")]
    for part, expected in zip(parts("nf4", matrix()), theirs, strict=True):
        np.testing.assert_array_equal(part.ravel(), expected.ravel())
    assert digest_of(*theirs) == BITSANDBYTES


@pytest.mark.parametrize(
    ("kind", "block", "levels"), [("int8", 101, np.linspace(-1, 1, 255)), ("nf4", 64, quantization.NF4_LEVELS)]
)
def test_any_slice_has_the_nearest_levels_of_whole_blocks(kind, block, levels, tmp_path, monkeypatch):
    values = matrix(columns=101)
    codes, scales, rounded = jax.device_get(parts(kind, values))
    for first in range(0, 101, block):
        exact = values[:, first : first + block].astype(float)
        candidates = np.abs(exact).max(1)[:, None, None] * levels
        errors = np.abs(rounded[:, first : first + block] - exact)
        np.testing.assert_allclose(errors, np.abs(candidates - exact[..., None]).min(-1), atol=1e-5)

    monkeypatch.setattr(quantized, "VALUES_AT_ONCE", 700)
    tensors.write_folder(tmp_path, {f"{NAME}.weight": values})
    stored = tensors.read_folder(tmp_path)
    lazy = quantized.quantize_projections(stored, kind) | quantized.round_projections(stored, kind)
    for name, whole in (("codes", codes), ("scales", scales), ("weight", rounded)):
        index = (slice(2, 31), slice(whole.shape[1] // 2, None))
        np.testing.assert_array_equal(lazy[f"{NAME}.{name}"][index].astype(whole.dtype), whole[index])


@pytest.mark.parametrize("kind", ["nf4", pytest.param("int8", marks=pytest.mark.slow)])
def test_a_quantized_base_is_the_plain_model_on_its_dequantized_weights(kind, tmp_path):
    config = partial(config_of, tiny.write("adapter", tmp_path / "m"), tiny.ADAPTER["r"])
    results = ours(config(quantize=kind), tiny.make_packed_batch())
    assert abs(results["loss"] - tiny.load_results(tiny.EXPECTED)["adapter"]["loss"]) > 1e-4
    base = language.model_of(config(quantize=kind)).base_tensors()
    tensors.write_folder(tmp_path / "m-base", {name: np.array(tensor[...]) for name, tensor in base.items()})
    jax.tree.map(
        partial(np.testing.assert_allclose, atol=1e-5, rtol=0), results, ours(config(), tiny.make_packed_batch())
    )


def test_the_format_is_checked_and_part_of_the_bases_digest(tmp_path):
    folder = tiny.write("plain", tmp_path / "m")
    tasks = [language.make_task(config_of(folder, 2, quantize=kind), False) for kind in (None, "int8", "nf4")]
    assert len({task.frozen_digest for task in tasks}) == 3
    with pytest.raises(ValueError, match="must be int8 or nf4, got 'int4'"):
        language.model_of(config_of(folder, 2, quantize="int4"))
    with pytest.raises(ValueError, match="needs a frozen base"):
        language.model_of(config_of(folder, quantize="nf4"))


@pytest.mark.parametrize(("rank", "kind"), [(None, None), (2, "nf4")])
def test_a_planned_model_needs_no_weights_and_has_the_shapes_of_the_real_one(rank, kind, tmp_path):
    folder = tiny.write("qwen2", tmp_path / "m", dtype="bfloat16")

    def shapes(**options):
        variables = language.model_of(config_of(folder, rank, quantize=kind, **options)).stored_variables()
        return jax.tree.map(lambda leaf: (leaf.shape, leaf.dtype), variables)

    real = shapes(dtype="bfloat16")
    for file in folder.glob("*.safetensors"):
        file.unlink()
    with target.planning(target.Target("gpu", 9.0)):
        assert shapes() == real
