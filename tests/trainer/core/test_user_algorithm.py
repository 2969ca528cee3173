"""An algorithm of the user's gets all that ours get."""

import functools
import json
import signal
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.__main__ import main
from crossover_jax.costs.traced import wire_bytes
from crossover_jax.trainer.core.algorithms import ALGORITHMS, make_algorithm
from crossover_jax.trainer.core.exchange_bytes import NUM_STEPS, bytes_by_step, wire_bytes_per_step
from tests.trainer import line
from tests.trainer.helpers import assert_same_bits

KEYS = {"task": line.__file__, "num_workers": 4, "steps": 6, "log_every": 1, "checkpoint.every": 2}
KEYS["optimizer"] = "gossip_adamw"  # which only our own gossip would choose by itself
COMPARED = ("loss", "wire_bytes_per_step", "eval/mean/loss", "consensus_distance")


def train(workdir, num_devices=1, **keys):
    state, rows = trainer.train(trainer.load_config(**KEYS | keys), workdir, devices=jax.devices()[:num_devices])
    return state.params, [{key: row.get(key) for key in COMPARED} for row in rows]


@pytest.fixture(scope="module")
def ours(tmp_path_factory):
    return train(tmp_path_factory.mktemp("ours"))


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
def test_a_copy_of_crossover_sgd_has_our_bits_after_a_kill_and_exports_and_reports(ours, tmp_path):
    program = f"""
import os, pathlib, signal, time
from crossover_jax import trainer

def kill(step):
    if step.number == 3:
        while not pathlib.Path("run/checkpoints/2").exists():
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)

trainer.train(trainer.load_config(**{KEYS}), "run", algorithm={line.__file__!r}, on_step=kill)
"""
    killed = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    params, rows = train(tmp_path / "run", algorithm=line.__file__)
    assert_same_bits(params, ours[0])
    assert rows == ours[1]
    figures = trainer.export(tmp_path / "run", tmp_path / "model")
    assert figures.metrics["loss"] == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-5)
    assert main(["report", str(tmp_path / "run")]) == 0
    assert "line.py" in (tmp_path / "run" / "report.html").read_text()


def test_a_preset_of_the_library_is_such_a_function(ours, tmp_path):
    params, rows = train(tmp_path, algorithm=functools.partial(cj.crossover_sgd, seed=0))
    assert_same_bits(params, ours[0])
    assert rows == ours[1]


def test_options_and_specs_reach_it_on_a_mesh(tmp_path):
    # The trainer cannot see that a user's algorithm has local steps, between which ours shares no moment.
    on_mesh = functools.partial(train, num_devices=8, inner={"fsdp": 2}, mean_rank=0)
    expected, expected_rows = on_mesh(tmp_path / "ours", crossover={"local_steps": 3})
    params, rows = on_mesh(tmp_path / "own", algorithm=line.make_algorithm, algorithm_options={"local_steps": 3})
    assert_same_bits(params, expected)
    assert rows == expected_rows


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
def test_the_preflight_counts_its_messages_as_ours():
    def figures(algorithm):
        words = ["preflight", "--platform=cpu", "--json", f"--task={line.__file__}", "--config.num_workers=4"]
        words += [f"--config.optimizer={KEYS['optimizer']}", f"--algorithm={algorithm}"]
        command = [sys.executable, "-m", "crossover_jax", *words]
        report = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
        return report["step"]["collectives"]

    expected = figures("crossover")
    assert "collective-permute" in json.dumps(expected)
    assert figures(f"{line.__file__}:make_algorithm") == expected


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        *((name, {}) for name in ALGORITHMS),
        ("crossover", {"local_steps": 2, "renew_every": 5, "wire": "int8"}),
        ("crossover", {"stream": 4, "rounds": 2}),
        ("outer", {"stream": True, "every": 4}),
    ],
)
def test_the_cycle_of_each_record_is_that_of_its_program(name, keys):
    config = trainer.load_config(algorithm=name, num_workers=4, **{f"{name}.{key}": x for key, x in keys.items()})
    params = {"layer/kernel": jnp.zeros((96, 8))}
    algorithm = make_algorithm(config, optax.adam(0.1), params)
    expected = wire_bytes_per_step(algorithm, params, config)
    by_step = bytes_by_step(algorithm, params, 4, NUM_STEPS)
    assert by_step.mean() == pytest.approx(expected)
    step = int(by_step.argmax())  # as a Python integer, it leaves no choice in the trace
    state = jax.eval_shape(algorithm.init, params)
    sent = wire_bytes(lambda x, state: algorithm.update(x, state, x, step), params, state, num_workers=4)
    assert by_step[step] == pytest.approx(sent)


def test_bytes_follow_a_conditional_of_the_user_s():
    def update(grads, state, params, step):
        is_due = jnp.logical_or(step < 2, step % 5 == 0)
        return jax.lax.cond(is_due, lambda x: jax.lax.pmean(x, "worker"), lambda x: x, params), state

    sent = bytes_by_step(cj.Algorithm(lambda params: (), update), jnp.zeros(10), 2, 7)
    np.testing.assert_array_equal(sent, [40, 40, 0, 0, 0, 40, 0])


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"algorithm": f"{line.__file__}:absent"}, "which defines make_task, make_algorithm, broken"),
        ({"algorithm": "absent.py"}, "`--algorithm` must name a Python file"),
        ({"algorithm": cj.allreduce_sgd(optax.sgd(1.0))}, "must be a function of the config's optimizer"),
        ({"algorithm": lambda optimizer: optimizer}, r"must return a `crossover_jax\.Algorithm`"),
        ({"algorithm": lambda optimizer, n: None}, "missing a required argument: 'n'"),
        ({"algorithm": line.make_algorithm, "algorithm_options": {"steps": 2}}, "unexpected keyword argument 'steps'"),
        ({"algorithm": line.make_algorithm, "link": "1gbit"}, "`--link` cannot be combined"),
        ({"algorithm": line.make_algorithm, "crossover.wire": "int8"}, "does not read it"),
        ({"algorithm": line.broken}, r"line\.py, line \d+: KeyError: 'intercept'"),
        ({"algorithm_options": {"strength": 1}}, "must be empty for crossover"),
    ],
)
def test_a_mistake_is_named(keys, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        train(tmp_path, **keys)
