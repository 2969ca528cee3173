"""A user's loss keeps LoRA, a quantized base, the export and `generate`."""

import pathlib

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer import tasks
from crossover_jax.trainer.settings.loading import with_arguments
from tests.finetuning.language import tiny
from tests.finetuning.language.test_finetune import answer, held_out
from tests.finetuning.language.test_finetune import config as config
from tests.finetuning.language.test_model import KEY, config_of, mean_loss, variables_of
from tests.trainer.helpers import override_config

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples" / "tasks" / "own_loss.py"


def loss_of(model, batch, rank=None, **options):
    task = language.make_task(config_of(model, rank, **options), with_data=False)
    return float(jax.jit(lambda variables: mean_loss(task, variables, batch))(variables_of(task)))


def test_the_model_without_adapters_is_the_base(tmp_path):
    def change(model, batch, **options):
        base = language.next_token_loss(model.without_adapters(), batch, **options)
        return base._replace(value=language.next_token_loss(model, batch, **options).value - base.value)

    config = config_of(tiny.write("adapter", tmp_path / "m"), tiny.ADAPTER["r"])
    task = trainer.language_task(config, loss=change, with_data=False)
    stored = tiny.load_results(tiny.EXPECTED)
    loss = jax.jit(lambda variables: mean_loss(task, variables, tiny.make_packed_batch()))(variables_of(task))
    assert loss == pytest.approx(stored["adapter"]["loss"] - stored[tiny.ADAPTED]["loss"], abs=1e-4)

    task = trainer.language_task(config_of("decoder"), loss=change, with_data=False)
    with pytest.raises(ValueError, match="add --lora"):
        jax.eval_shape(lambda: mean_loss(task, task.init(KEY), tiny.make_packed_batch()))


def test_workers_split_an_evaluation_unless_the_loss_itself_couples_rows(config):
    def centered(model, batch, **options):
        terms = language.next_token_loss(model, batch, **options)
        return terms._replace(value=terms.value - terms.value.mean())

    for task, is_coupled in [(str(EXAMPLE), False), (trainer.language_task(config, loss=centered), True)]:
        assert bool(tasks.make_task(with_arguments(config, task=task, algorithm=None)).couples_examples) == is_coupled


@pytest.mark.slow
def test_the_example_trains_on_a_quantized_base_and_exports_what_it_reported(config, tmp_path, capsys, monkeypatch):
    batch = held_out(config)
    config = override_config(config, task=str(EXAMPLE))
    with config.unlocked():
        config.model.options.quantize = "nf4"
    _, rows = trainer.train(config, tmp_path / "run", devices=jax.devices()[:1])
    last = {name.removeprefix("eval/mean/"): value for name, value in rows[-1].items()}
    assert last["cross_entropy"] < last["base_cross_entropy"] - 0.05
    assert last["loss"] == pytest.approx(last["cross_entropy"] + 0.1 * last["drift"])

    trainer.export(tmp_path / "run", tmp_path / "adapter")
    trainer.export(tmp_path / "run", tmp_path / "merged", merge=True)
    assert loss_of(tmp_path / "adapter", batch, 2, quantize="nf4") == pytest.approx(last["cross_entropy"], abs=1e-4)
    assert loss_of(tmp_path / "adapter", batch) == pytest.approx(last["cross_entropy"], abs=1e-4)
    assert "a base in nf4" in (tmp_path / "adapter" / "README.md").read_text()
    assert answer(capsys, tmp_path / "run") == answer(capsys, tmp_path / "merged")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "stranger"))  # who has not trained with the task
    assert answer(capsys, tmp_path / "run") == answer(capsys, tmp_path / "merged")
    jobs = {name: tiny.unpack_batch(batch) | {"folder": tmp_path / name} for name in ("adapter", "merged")}
    theirs = tiny.ask_oracle(jobs, tmp_path)
    assert theirs["merged"]["loss"] == pytest.approx(last["cross_entropy"], abs=1e-4)
    # peft puts the adapter on the original weights; we round them as the adapter records, unless told not to.
    assert theirs["adapter"]["loss"] == pytest.approx(loss_of(tmp_path / "adapter", batch, quantize=None), abs=1e-4)


@pytest.mark.slow
def test_a_task_object_learns_from_preference_pairs_and_exports_without_its_code(tmp_path, capsys):
    """DPO: Rafailov et al., arXiv:2305.18290, equation 7."""

    def dpo(model, batch, **options):
        def margin(model):
            chosen, rejected = (language.next_token_loss(model, side, **options) for side in batch)
            return (rejected.value * rejected.weight - chosen.value * chosen.weight).sum(1)

        return -jax.nn.log_sigmoid(0.1 * (margin(model) - margin(model.without_adapters())))

    def row(text):
        places = np.arange(len(text))
        return {"tokens": np.array(list(text)), "positions": places, "segments": places * 0 + 1, "trained": places > 1}

    pairs = [(row(b"%d yes" % n), row(b"%d not" % n)) for n in range(8)]
    sizes = {"num_workers": 1, "batch_size": 4, "eval_batch_size": 4, "steps": 4, "log_every": 1, "eval_every": 100.0}
    model = tiny.write("plain", tmp_path / "model")

    def make_task(config):
        return trainer.language_task(config, loss=dpo, train_data=pairs, eval_data=pairs)

    config = trainer.load_config(model=model, task=make_task, lora=2, schedule={"learning_rate": 0.02}, **sizes)
    _, rows = trainer.train(config, tmp_path / "run", task=make_task(config), devices=jax.devices()[:1])
    assert next(row["train/loss"] for row in rows if "train/loss" in row) == pytest.approx(np.log(2), abs=1e-5)
    assert rows[-1]["eval/mean/loss"] < np.log(2) - 0.05
    trainer.export(tmp_path / "run", tmp_path / "adapter")
    assert answer(capsys, tmp_path / "run") == answer(capsys, tmp_path / "adapter") != answer(capsys, model)
