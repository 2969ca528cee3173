"""The programs for one GPU, rehearsed on CPUs, so that no GPU's time goes to a typing error."""

import csv
import json
import pathlib
import sys

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from experiments.gpu import at_size, check, corpus, jobs, llama, steps, throughput


def python(program):
    return jobs.Command([sys.executable, "-c", program])


def test_a_job_has_a_log_and_a_time_limit(tmp_path):
    job = jobs.Job(tmp_path, 600)
    assert job.run("both", python("print(1)"), python("print(2)")) == "1\n"
    with pytest.raises(jobs.Failed, match=r"exit code 1: see .*second\.1\.log"):
        job.run("second", python("pass"), python("raise SystemExit('the cause')"))
    assert (tmp_path / "second.1.log").read_text() == "the cause\n"
    with pytest.raises(jobs.Failed, match="has not ended"):
        jobs.Job(tmp_path, 0).run("late", python("import time; time.sleep(600)"))


def test_a_cpu_does_not_pass_for_a_gpu(tmp_path):
    with pytest.raises(SystemExit, match="JAX must have a GPU"):
        check.main([f"--out={tmp_path}", "README"])


@pytest.mark.parametrize("seen", [1.2, 0.8, np.nan])
def test_a_result_far_from_the_cpu_s_fails_the_check(seen, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(check.CHECKS, "README", lambda setup: check.compare("loss", seen, 1.0, 0.1))
    assert check.main([f"--out={tmp_path}", "--rehearse", "README"]) == 1
    assert "| README | FAILED |" in capsys.readouterr().out


def test_a_row_replaces_only_its_like(tmp_path):
    path, first = tmp_path / "rows.csv", {"device": "A", "model": "1B", "arm": "alone", "ms": "1"}
    rows = [first, first | {"device": "B"}, first | {"ms": "2", "kernels": "3"}]
    for row in rows:
        jobs.store_row(path, row)
    assert list(csv.DictReader(path.read_text().splitlines())) == [rows[2], rows[1] | {"kernels": ""}]


@pytest.mark.parametrize("is_tied", [False, True])
def test_the_plain_loop_has_the_trainer_s_model(is_tied, tmp_path):
    model = llama.MODELS["tiny"]._replace(is_tied=is_tied)
    params = llama.write_pretrained(tmp_path, model)
    (tmp_path / "text.jsonl").write_text(json.dumps({"text": "unused"}))
    task = trainer.language_task(trainer.load_config(model=tmp_path, data=tmp_path / "text.jsonl"), with_data=False)
    tokens = np.random.default_rng(0).integers(256, size=(2, 17), dtype=np.int32)
    batch = {"tokens": tokens, "positions": np.tile(np.arange(17), (2, 1)), "segments": np.ones_like(tokens)}
    batch["trained"] = batch["positions"] > 0
    variables = jax.tree.map(np.asarray, task.pretrained)
    loss = jax.jit(lambda variables: task.loss(variables, batch, key=None, train=False))(variables)
    expected = np.average(loss.value, weights=loss.weight)
    np.testing.assert_allclose(jax.jit(model.loss)(params, tokens), expected, rtol=1e-5)


def test_the_tokens_spell_their_file():
    file = pathlib.Path(json.__file__)
    vocabulary = corpus.choose_vocabulary([pathlib.Path(csv.__file__)], 500)
    pieces = [bytes([byte]) for byte in range(256)] + list(vocabulary)
    tokens = corpus.encode(file, vocabulary)
    assert b"".join(pieces[token] for token in tokens) == file.read_bytes() + b"\0"
    assert len(tokens) < 0.8 * file.stat().st_size


def test_the_study_takes_each_arm_s_best_rate_and_gossip_that_of_allreduce():
    def find_loss(run):
        best_rate, least = {at_size.ADAMW: (0.008, 2.0), "DiLoCo": (0.0005, 2.2)}.get(run.arm, (1.0, 2.1))
        return (
            least + (run.arm in (at_size.ADAMW, "DiLoCo")) * abs(np.log(run.rate / best_rate)) + 0.2 * (run.steps < 40)
        )

    runs = [
        at_size.Run(arm, 0.002 * 2.0**power, length)
        for arm in (at_size.ADAMW, at_size.DEFAULT, "DiLoCo")
        for power in range(-4, 4)
        for length in (20, 40)
    ]
    assert at_size.format_table({run: find_loss(run) for run in runs}, 40).splitlines()[2:] == [
        "| AllReduce with AdamW | 0.008 | 2.000 | +0.0 % | 1.00 |",
        "| the default, 8 workers | 0.008 | 2.100 | +5.0 % | 1.41 |",
        "| DiLoCo | 0.0005 | 2.200 | +10.0 % | 2.00 |",
    ]


@pytest.mark.tools
def test_the_rehearsal_of_the_study_learns_and_keeps_no_result(tmp_path, capsys):
    stored = at_size.RESULTS.exists() and at_size.RESULTS.read_text()
    assert (
        at_size.main(
            [
                "--rehearse",
                f"--out={tmp_path}",
            ]
        )
        == 0
    )
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines()[3:]]
    assert len(rows) == len(at_size.ARMS)
    assert all(float(row[2]) < 0.9 * np.log(at_size.TINY.model.tokens) for row in rows)
    assert stored == (at_size.RESULTS.exists() and at_size.RESULTS.read_text())


@pytest.mark.parametrize(
    "names", [["README"], pytest.param(list(check.CHECKS), marks=[pytest.mark.tools, pytest.mark.timeout(3600)])]
)
def test_the_rehearsal_of_the_check_passes(names, tmp_path, request, monkeypatch, capsys):
    monkeypatch.setenv("JAX_DISABLE_MOST_OPTIMIZATIONS", "1")
    data = [f"--data_dir={request.getfixturevalue('real_data_dir')}"] if "images" in names else []
    capsys.readouterr()  # what the fixture prints if it has to fetch the data
    assert check.main(["--rehearse", f"--out={tmp_path}", "--seconds=1200", *data, *names]) == 0
    output = capsys.readouterr().out
    assert output.startswith("A rehearsal on CPUs: nothing ran on a GPU")
    assert output.count(" | ok | ") == len(names)


@pytest.mark.tools
@pytest.mark.parametrize("benchmark", [steps, throughput])
def test_the_rehearsal_of_a_benchmark_has_a_row_for_each_arm(benchmark, tmp_path, capsys):
    assert benchmark.main(["--rehearse", f"--out={tmp_path}"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "a rehearsal on CPUs"
    assert [line.split(" | ")[1] for line in lines[4:]] == list(benchmark.ARMS)
