"""The headline benchmark with a tiny Llama: all arms on hosts with limited links, beside the same steps in optax."""

import functools
import json
import os
import pathlib
import subprocess
import sys

import jax
import numpy as np
import optax
import pytest
from safetensors.numpy import load_file

from benchmarks.headline import inputs, picture, results, settings
from benchmarks.network import hosts
from crossover_jax.finetuning.huggingface import weights
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.task import Variables
from crossover_jax.trainer.tasks import variables
from tests.finetuning.language import tiny
from tests.needs import skip_or_fail_in_ci

pytestmark = pytest.mark.tools
ROOT = pathlib.Path(__file__).parents[2]
STEPS = 12
SEQUENCE = 32
RATE = 3e-3
ALPHABETS = {"early": "abcdef", "late": "uvwxyz", "digits": "012345", "capitals": "ABCDEF"}


def benchmark(*flags):
    command = [sys.executable, "-m", "benchmarks.headline", *map(str, flags)]
    return subprocess.run(command, capture_output=True, text=True, timeout=3600, cwd=ROOT)


def flags_for(folder):
    return [
        *("--texts", *(folder / f"{name}.txt" for name in ALPHABETS)),
        *(f"--model={folder / 'model'}", f"--workdir={folder / 'work'}", f"--steps={STEPS}", "--seeds=1"),
        *(f"--sequence={SEQUENCE}", f"--learning_rate={RATE}", "--round_trip=0.02"),
        f"--peer={os.environ['CROSSOVER_JAX_ORACLE']}",
    ]


class Race:
    """The files of a finished run of all arms."""

    def __init__(self, folder):
        self.folder = folder
        self.settings = settings.load(folder / "work" / "seed1")
        self.rows = csv_rows.read(folder / "work" / "headline.csv")
        self.task = language.make_task(inputs.config_of(self.settings), with_data=False)
        self.first = jax.tree.map(variables.on_host, self.task.pretrained.params)
        self.frozen = jax.device_put(jax.tree.map(variables.on_host, self.task.frozen))
        self.batches = dict(np.load(self.settings.rows()))
        self.loss = jax.jit(self._loss)

    def _loss(self, params, batch):
        loss = self.task.loss(Variables(params, frozen=self.frozen), batch, key=jax.random.key(0), train=False)
        return (loss.value * loss.weight).sum() / loss.weight.sum()

    def batch(self, step, hosts):
        return {name: array[step, hosts] for name, array in self.batches.items()}

    @functools.cached_property
    def _optimizer(self):
        schedule = optax.warmup_cosine_decay_schedule(RATE / 2, RATE, 1, STEPS)
        optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule, 0.9, 0.99, weight_decay=0.0))

        @jax.jit
        def step(params, state, batch):
            updates, state = optimizer.update(jax.grad(self._loss)(params, batch), state, params)
            return optax.apply_updates(params, updates), state

        return optimizer.init, step

    def trained_on(self, hosts):
        """The adapter of one model that takes the rows of these hosts."""
        init, step = self._optimizer
        params = self.first
        state = init(params)
        for number in range(STEPS):
            params, state = step(params, state, self.batch(number, hosts))
        return params

    def adapter(self, arm):
        return load_file(self.settings.workdir / arm / "model" / "adapter_model.safetensors")

    def metrics(self, workdir):
        return list(map(json.loads, (self.settings.workdir / workdir / "metrics.jsonl").read_text().splitlines()))

    def distance(self, one, other):
        """In units of how far `other` has moved."""
        first = weights.as_named(self.first)
        apart = sum(np.sum((one[name] - other[name]) ** 2) for name in first)
        return np.sqrt(apart / sum(np.sum((first[name] - other[name]) ** 2) for name in first))

    def end(self, arm):
        return next(row for row in self.rows if row["arm"] == arm)


@pytest.fixture(scope="module")
def race(tmp_path_factory):
    if not os.environ.get("CROSSOVER_JAX_ORACLE"):
        skip_or_fail_in_ci(
            "$CROSSOVER_JAX_ORACLE names no Python with transformers and peft: `make test-all` sets one up"
        )
    try:
        hosts.check()
    except hosts.Missing as error:
        pytest.skip(str(error))
    folder = tmp_path_factory.mktemp("headline")
    tiny.write("plain", folder / "model")
    for name, letters in ALPHABETS.items():
        (folder / f"{name}.txt").write_text("".join(tiny.random(name).choice(list(letters), 400 * SEQUENCE - 1)))
    done = benchmark(*flags_for(folder))
    assert done.returncode == 0, done.stderr
    return Race(folder)


@pytest.mark.slow
def test_each_host_has_rows_of_its_own_text_and_none_that_is_held_out(race):
    held_out = np.load(race.settings.held_out())["tokens"].swapaxes(0, 1)
    for host, letters in enumerate(ALPHABETS.values()):
        trained = race.batches["tokens"][:, host]
        assert set(np.unique([*trained, *held_out[host]])) - {256} == set(letters.encode())
        assert len(np.unique([*trained, *held_out[host]], axis=0)) == STEPS + held_out.shape[1]


@pytest.mark.slow
def test_ddp_ends_where_optax_does_with_the_rows_of_all_hosts(race):
    expected = race.trained_on([0, 1, 2, 3])
    assert race.distance(race.adapter("ddp"), weights.as_named(expected)) < 0.01
    held_out = {name: array.reshape(-1, SEQUENCE) for name, array in np.load(race.settings.held_out()).items()}
    assert race.end("ddp")["loss"] == pytest.approx(float(race.loss(expected, held_out)), abs=1e-3)


@pytest.mark.slow
def test_without_an_exchange_each_host_ends_where_optax_does_with_its_rows_and_then_takes_the_mean(race):
    expected = [race.trained_on([host]) for host in range(4)]
    mean = weights.as_named(jax.tree.map(lambda *leaves: np.mean(leaves, axis=0), *expected))
    assert race.distance(race.adapter("alone"), mean) < 0.01


@pytest.mark.slow
def test_islands_begin_with_the_first_adapter_and_the_same_rows(race):
    """Steps of this model are so short that the first to have compiled has already moved the others' adapters."""
    first_steps = [np.loadtxt(race.settings.workdir / "islands" / f"host{host}.steps", ndmin=2)[0] for host in range(4)]
    host = min(range(4), key=lambda host: first_steps[host][0])
    assert first_steps[host][-1] == pytest.approx(float(race.loss(race.first, race.batch(0, [host]))), abs=1e-3)


@pytest.mark.slow
def test_every_arm_learns_and_the_mesh_reports_the_loss_that_peft_finds(race):
    held_out = {name: array.reshape(-1, SEQUENCE) for name, array in np.load(race.settings.held_out()).items()}
    for arm in results.LABELS:
        assert race.end(arm)["loss"] < race.loss(race.first, held_out) - 0.1
    losses = [row["eval/mean/loss"] for row in race.metrics("mesh/run") if "eval/mean/loss" in row]
    assert len(losses) == settings.EVALUATIONS
    assert losses[-1] == pytest.approx(race.end("mesh")["loss"], abs=1e-3)
    assert sum("eval/mean/loss" in row for row in race.metrics("islands/a")) <= settings.EVALUATIONS


@pytest.mark.slow
def test_the_kernel_counts_the_bytes_of_the_arithmetic(race):
    """A ring sends 2 (n − 1) / n of what it reduces. Headers and acknowledgements add to so small messages."""
    ring = 1.5 * sum(leaf.nbytes for leaf in jax.tree.leaves(race.first)) / 1e6
    sent = {arm: race.end(arm)["megabytes"] for arm in results.LABELS}
    assert 1 <= sent["ddp"] / (STEPS * ring) < 1.5
    assert 2 * ring < sent["powersgd"] < sent["ddp"] / 2
    # Headers and JAX's coordination service are not reported.
    assert 0 < sent["mesh"] - race.metrics("mesh/run")[-1]["sent_bytes/total"] / 1e6 < 1


@pytest.mark.slow
def test_finished_arms_are_not_repeated_and_other_settings_are_refused(race):
    again = benchmark(*flags_for(race.folder))
    assert results.table(race.rows) in again.stdout
    assert "training in" not in again.stdout
    other = benchmark(*flags_for(race.folder), "--steps=13")
    assert other.stderr.startswith("error: `--steps` must be 12")
    assert csv_rows.read(race.folder / "work" / "headline.csv") == race.rows


def test_table_and_picture_come_from_the_rows_alone(tmp_path):
    def row(arm, seed, loss, seconds):
        values = {"arm": arm, "seed": seed, "seconds": seconds, "loss": loss, "megabytes": 50}
        return {"model": "owner/small", "rate": "20mbit"} | values

    rows = [row("ddp", 0, 1, 400), row("ddp", 1, 2, 400), row("mesh", 0, 2, 100), row("mesh", 1, 4, 200)]
    table = results.table([*rows, row("alone", 1, 2.5, 90)])
    assert "| mesh | 2 | 3.0000 | +1.5000 ± 6.3531 | 150 s | 50.0 |" in table
    assert "| 1 | 2.5000 | +0.5000 | 90 s | 50.0 |" in table
    picture.draw(rows, tmp_path / "headline.csv")
    drawn = (tmp_path / "headline.svg").read_text()
    assert "LoRA on small: 4 hosts with 20 Mbit/s" in drawn
    assert "PowerSGD" not in drawn
    assert (tmp_path / "headline.png").read_bytes().startswith(b"\x89PNG")
