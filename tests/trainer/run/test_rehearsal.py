"""The paper's run from ImageNet's archives to an exported model: made-up JPEGs, two processes and a small batch."""

import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

import pytest

from crossover_jax.trainer import processes
from crossover_jax.trainer.data import raw
from crossover_jax.trainer.launch.job import free_port
from tests.trainer import stand_ins
from tests.trainer.helpers import read_rows

pytestmark = pytest.mark.tools

ROOT = pathlib.Path(__file__).parents[3]
SHARDS = 1024  # of each split
EXAMPLES = 1024  # for training
BATCH = 2
STEPS = 8
PYTHON = ["sh", "-c", 'ulimit -Sn 1024 && exec "$@"', "sh", sys.executable]
COMMAND = [*PYTHON, "-m", "crossover_jax"]
# The steps of the rehearsal read too few examples to open every shard.
READ_AN_EPOCH = f"""
import sys
from crossover_jax.trainer import data
dataset = data.load("imagenet2012", "train", data_dir=sys.argv[1])
batch = next(data.train_batches(dataset, batch_size={EXAMPLES}, num_workers=2, seed=0))
print(len(set(batch["label"].flat)))
"""


def write_archives(folder):
    """Eight classes for training, and the 50,000 validation images that `prepare` insists on."""
    jpegs = [stand_ins.encode_test_image(16 + i, 32 - i) for i in range(13)]
    classes = {}
    for name in sorted(set(raw.imagenet_validation_labels()))[:8]:
        files = {f"{name}_{i}.JPEG": jpegs[i % len(jpegs)] for i in range(EXAMPLES // 8)}
        classes[f"{name}.tar"] = stand_ins.make_tar(files)
    validation = {f"ILSVRC2012_val_{i:08}.JPEG": jpegs[i % len(jpegs)] for i in range(1, 50_001)}
    (folder / "ILSVRC2012_img_train.tar").write_bytes(stand_ins.make_tar(classes))
    (folder / "ILSVRC2012_img_val.tar").write_bytes(stand_ins.make_tar(validation))


def run(*command):
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@contextlib.contextmanager
def training(workdir, data_dir, model, num_threads):
    flags = [
        "--config=experiments/configs/imagenet_resnet50_crossover.py",
        f"--workdir={workdir}",
        f"--coordinator=127.0.0.1:{free_port()}",
        "--num_processes=2",
        f"--config.dataset.data_dir={data_dir}",
        f"--config.dataset.num_threads={num_threads}",
        "--config.dataset.eval_split=validation[:3]",
        f"--config.model.name={model}",
        "--config.num_workers=2",
        f"--config.batch_size={BATCH}",
        "--config.micro_batches=1",
        "--config.eval_batch_size=2",
        f"--config.steps={STEPS}",
        "--config.log_every=1",
        f"--config.eval_every={3 * BATCH / EXAMPLES}",
    ]
    started = [subprocess.Popen([*COMMAND, "train", *flags, f"--process_id={i}"], cwd=ROOT) for i in range(2)]
    try:
        yield started
    finally:
        for process in started:
            process.kill()
            process.wait()


def wait_for_an_evaluation(workdir, started):
    metrics = workdir / "metrics.jsonl"
    deadline = time.monotonic() + 900
    while not (metrics.exists() and "eval/mean/loss" in metrics.read_text()):
        assert [process.poll() for process in started] == [None, None]
        assert time.monotonic() < deadline
        time.sleep(0.1)


# Each of four processes compiles the config's own ResNet-50 for minutes; the small model finds most faults sooner.
@pytest.mark.timeout(2400)  # ResNet-50 needs ten minutes of two cores, which it may share with another test
@pytest.mark.parametrize("model", ["resnet8", pytest.param("resnet50", marks=pytest.mark.slow)])
def test_imagenet_is_prepared_trained_preempted_resumed_and_exported(model, tmp_path, monkeypatch, compiled_alike):
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "1")
    monkeypatch.setenv("CROSSOVER_JAX_OFFLINE", "1")
    data_dir = tmp_path / "data"
    workdir = tmp_path / "run"
    write_archives(tmp_path)
    folders = [f"--data_dir={data_dir}", f"--manual_dir={tmp_path}"]
    run(*COMMAND, "prepare", "imagenet2012", *folders, f"--num_shards={SHARDS}")
    assert len(list(data_dir.rglob("*-train.array_record-*"))) == SHARDS
    assert run(*PYTHON, "-c", READ_AN_EPOCH, os.fspath(data_dir)) == "8\n"

    with training(workdir, data_dir, model, num_threads=None) as started:
        wait_for_an_evaluation(workdir, started)
        for process in started:
            process.send_signal(signal.SIGTERM)
        assert [process.wait(900) for process in started] == [processes.PREEMPTED] * 2
    before = read_rows(workdir)
    assert 3 <= len(before) < STEPS

    with training(workdir, data_dir, model, num_threads=3) as started:
        assert [process.wait(900) for process in started] == [0, 0]
    rows = read_rows(workdir)
    assert rows[: len(before)] == before
    assert [row["step"] for row in rows] == list(range(1, STEPS + 1))
    assert [row["step"] for row in rows if "eval/workers/accuracy" in row] == [3, 6, 8]

    # One process, which decodes all validation images, finds what two found that each decoded half of them.
    out = tmp_path / "model"
    run(*COMMAND, "export", os.fspath(workdir), os.fspath(out), "--batch_norm=average")
    loss = re.search(r"\| loss \| (\S+)", (out / "README.md").read_text())[1]
    assert float(loss) == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-4)
    assert json.loads((out / "config.json").read_text())["model.name"] == model
