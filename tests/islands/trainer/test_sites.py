"""The commands for two sites, in processes of their own: TLS, no roster, and an island that only dials out."""

import json
import subprocess
import sys

import jax
import numpy as np
import pytest

from crossover_jax.islands.network.keys import make_keys
from crossover_jax.trainer.checkpoints.model import read_model
from crossover_jax.trainer.launch import job

pytestmark = pytest.mark.slow


def test_a_newcomer_takes_the_runs_settings_and_both_end_with_the_same_model(tmp_path):
    (tmp_path / "text.txt").write_bytes(np.random.default_rng(0).integers(97, 123, 200_000, np.uint8).tobytes())
    make_keys(str(tmp_path / "keys"), ["us-east-1", "eu-west-1"])
    address = f"127.0.0.1:{job.free_port()}"
    common = [sys.executable, "-m", "crossover_jax", "island", "--config=lm", "--keys=keys", "--pace_ms=500"]
    common += ["--config.dataset.data_dir=text.txt"]
    settings = ["--config.num_workers=2", "--config.batch_size=16", "--config.steps=30"]
    settings += ["--config.model.options={'num_layers': 1, 'width': 16, 'num_heads': 2, 'mlp_width': 16}"]
    own = {"us-east-1": [f"--bind={address}", "--found", *settings], "eu-west-1": [f"--join={address}"]}
    keys = {"cwd": tmp_path, "env": job.environment(1), "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    started = [subprocess.Popen([*common, f"--name={name}", *flags], text=True, **keys) for name, flags in own.items()]
    try:
        said = [process.communicate(timeout=300)[0] for process in started]
    finally:
        for process in started:
            process.kill()
    assert [process.returncode for process in started] == [0, 0], said
    for text in said:
        assert "the run ends with the mean of eu-west-1, us-east-1\n" in text
    folders = [tmp_path / "runs" / f"island-{name}" for name in own]
    one, other = (read_model(folder)[2].params for folder in folders)
    jax.tree.map(np.testing.assert_array_equal, one, other)
    assert json.loads((folders[1] / "metrics.jsonl").read_text().splitlines()[-1])["participation"] > 0
