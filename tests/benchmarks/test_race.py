"""The race: both frameworks train one model, and the figure follows from the runs as its page says."""

import pathlib

import jax
import numpy as np
import optax
import pytest
from flax import nnx

from benchmarks.race import in_jax, picture, results, runs
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.models.decoder import decoder

ROOT = pathlib.Path(__file__).parents[2]


def rows_of(arm, losses, step_seconds, seed=1):
    """The runs of 400 and 200 steps, on the faster and the slower link."""
    cells = zip((50, 12.5), (400, 200), losses, step_seconds, strict=True)
    common = {"arm": arm, "seed": seed, "mbit": 1}
    return [common | {"link": link, "steps": steps, "loss": x, "step_seconds": s} for link, steps, x, s in cells]


def test_an_arm_pays_for_the_steps_that_it_needs_to_the_loss_that_all_reach():
    rows = [
        *rows_of("default", (1.8, 2.0), (0.1, 0.2)),  # the worst, so it needs all 400 steps
        *rows_of("ddp", (1.7, 1.9), (0.2, 0.8)),  # halfway between 200 and 400 steps, in their logarithm
        *rows_of("decent", (1.6, 1.75), (0.3, 0.9)),  # there after its shorter run
        {"arm": "alone", "seed": 1, "link": 0, "steps": 100, "loss": 9.0, "step_seconds": 0.1},  # no arm of the race
        *rows_of("default", (2.5, 3.0), (0.1, 0.3), seed=2),  # has a target of its own
    ]
    assert results.seconds_to_target(rows, "default", 12.5) == pytest.approx([400 * 0.2, 400 * 0.3])
    assert results.seconds_to_target(rows, "ddp", 50) == pytest.approx([200 * 2**0.5 * 0.2])
    assert results.seconds_to_target(rows, "ddp", 12.5) == pytest.approx([200 * 2**0.5 * 0.8])
    assert results.seconds_to_target(rows, "decent", 50) == pytest.approx([200 * 0.3])
    assert "| DDP, float16 | 800 ms | 283 | 226.3 s | 0.35 |" in results.table(rows[:7])


def test_an_arm_that_adapts_to_its_link_is_interpolated_between_its_runs_on_that_link():
    on_fast = [row | {"link": 50} for row in rows_of("auto", (1.6, 1.7), (0.1, 0.1))]
    on_slow = [row | {"link": 12.5} for row in rows_of("auto", (1.7, 1.9), (0.2, 0.1))]  # in 80 s and in 20 s
    rows = [*rows_of("default", (1.8, 2.0), (0.1, 0.2)), *on_fast, *on_slow]
    assert results.seconds_to_target(rows, "auto", 50) == pytest.approx([20])
    assert results.seconds_to_target(rows, "auto", 12.5) == pytest.approx([40])


def test_the_clock_leaves_out_the_steps_that_compile():
    ends = np.cumsum([30.0] * runs.UNTIMED_STEPS + [1.0, 2.0, 6.0])
    assert runs.step_seconds(ends) == 3.0


def test_the_link_carries_as_many_models_in_a_step_as_in_the_8b_workload():
    [llama] = results.select(csv_rows.read(ROOT / "experiments/results/compiled_8b.csv"), line="allreduce")
    models = 50e9 * llama["compute_seconds"] / (32 * llama["parameters"])
    assert 1e6 * results.scaled_mbit(50, 0.04, 64) * 0.04 / (32 * 151_872) == pytest.approx(models, rel=0.01)


def test_the_stored_picture_shows_the_stored_runs_of_the_trainer_s_default(tmp_path):
    rows = csv_rows.read(ROOT / "benchmarks/network/results/race.csv")
    assert {row["algorithm"] for row in results.select(rows, arm="default")} == {"crossover_overlap with gossip_adamw"}
    picture.draw(rows, tmp_path / "race.svg")
    for path in (tmp_path / "race.svg", ROOT / "docs/race.svg"):
        for arm in runs.ARMS:
            for link in (runs.FAST, runs.SLOW):
                assert f">{results.seconds_to_target(rows, arm, link).mean():.0f} s<" in path.read_text()


@pytest.mark.tools
def test_the_decoder_in_pytorch_computes_our_loss(tmp_path):
    torch = pytest.importorskip("torch", reason="needs the extra `peers`")
    pytest.importorskip("decent_dp", reason="needs the extra `peers`")
    from benchmarks.race.in_torch import Decoder

    run = runs.Run("ddp", 3, 20, 1.0, {})
    in_jax.write_inputs(run, tmp_path / "inputs.npz")
    inputs = dict(np.load(tmp_path / "inputs.npz"))
    tokens, labels = inputs["batches"][0, :, 0]
    theirs = Decoder(inputs)
    assert sum(x.numel() for x in theirs.parameters()) == results.count_parameters(run.width)

    options = in_jax.config_of(run).model.options.to_dict()
    ours = nnx.eval_shape(lambda: decoder(num_classes=256, image_shape=(), rngs=nnx.Rngs(0), **options))
    state = jax.tree.map_with_path(lambda keys, _: inputs[f"weights/{keys[-2].key}"], nnx.state(ours))
    logits = nnx.jit(lambda model: model(tokens, train=False, key=None))(nnx.merge(nnx.graphdef(ours), state))
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, labels.astype(int)).mean().item()
    assert theirs(torch.tensor(tokens).long(), torch.tensor(labels).long()).item() == pytest.approx(loss, rel=1e-5)
