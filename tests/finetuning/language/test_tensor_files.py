"""Files of tensors, as the library safetensors reads them."""

import numpy as np
import safetensors

from crossover_jax.finetuning.huggingface import tensors


def test_equal_tensors_with_metadata_make_equal_files(tmp_path):
    metadata = {f"key {number}": f'"é"\n{number}' for number in range(8)}
    for name in ("a", "b"):
        tensors.write_file(tmp_path / name, {"weight": np.arange(3.0)}, metadata)
    assert (tmp_path / "a").read_bytes() == (tmp_path / "b").read_bytes()
    with safetensors.safe_open(tmp_path / "a", framework="numpy") as file:
        assert file.metadata() == {"format": "pt", **metadata}
        np.testing.assert_array_equal(file.get_tensor("weight"), np.arange(3.0))
