"""The model computes what transformers and peft do, which see each document by itself: ours sees them packed."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from crossover_jax.finetuning import generate
from crossover_jax.finetuning.huggingface import hub, weights
from crossover_jax.finetuning.models import sampling
from crossover_jax.finetuning.models.attention import Visible, attend
from crossover_jax.finetuning.models.cross_entropy import cross_entropy
from crossover_jax.finetuning.tasks import language
from crossover_jax.finetuning.tasks.language_model import as_dtype
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.task import Variables
from tests.finetuning.language import tiny

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
KEY = jax.random.key(0)


def config_of(model, rank=None, **options):
    config = default.get_config()
    config.model.name = str(model)
    config.model.options = options
    config.lora.rank = rank
    return config


def variables_of(task):
    return jax.tree.map(np.asarray, Variables(as_dtype(task.pretrained.params, np.float32), frozen=task.frozen))


def mean_loss(task, variables, batch, key=KEY, train=False):
    loss = task.loss(variables, batch, key=key, train=train)
    return (loss.value * loss.weight).sum() / loss.weight.sum()


def ours(config, batch):
    """What `oracle.py` gives, with the logits of the batch's first row."""
    task = language.make_task(config, with_data=False)
    graphdef, _, _ = language.model_of(config).abstract()

    def compute(variables):
        model = language.bind(graphdef, variables)
        logits = model.logits(model(*(jnp.asarray(batch[name][:1]) for name in ("tokens", "positions", "segments"))))
        of_params = jax.value_and_grad(lambda params: mean_loss(task, variables._replace(params=params), batch))
        return logits[0], *of_params(variables.params)

    logits, loss, gradients = jax.device_get(jax.jit(compute)(variables_of(task)))
    named = {f"gradient/{name}": value for name, value in weights.as_named(gradients).items()}
    return {"logits": logits, "loss": loss, **named}


def of_tiny(name, folder, **options):
    rank = tiny.ADAPTER["r"] if name == "adapter" else None
    results = ours(config_of(tiny.write(name, folder / "ours"), rank, **options), tiny.make_packed_batch())
    return results | {"logits": results["logits"][tiny.LENGTHS[1] :][: tiny.LENGTHS[0]]}


def greedy(folder, prompt, count):
    model, source, _ = generate.load(str(folder))
    how = sampling.Sampling(repetition_penalty=source.generation.get("repetition_penalty", 1.0))
    return list(sampling.generate(model, prompt, max_new_tokens=count, stop_ids=source.tokenizer.eos_ids, sampling=how))


@functools.cache
def expected():
    return tiny.load_results(tiny.EXPECTED)


def assert_as_stored(name, results, tolerance=1e-4):
    for key, value in tiny.summary(results).items():
        np.testing.assert_allclose(value, expected()[name][key], rtol=0, atol=tolerance, err_msg=key)


def slow_but(*quick):
    return [name if name in quick else pytest.param(name, marks=pytest.mark.slow) for name in tiny.NAMES]


@pytest.mark.parametrize("name", slow_but(*set(tiny.NAMES) - {"plain", "ministral", "gemma3_respelled"}))
def test_logits_loss_and_gradients_are_those_stored_of_transformers(name, tmp_path):
    assert_as_stored(name, of_tiny(name, tmp_path, remat=name == "qwen2"))


@pytest.mark.parametrize("name", slow_but("gemma3", "adapter"))
def test_greedy_tokens_are_those_stored_of_transformers(name, tmp_path):
    tokens = greedy(tiny.write(name, tmp_path / name), tiny.prompt(), tiny.NEW_TOKENS)
    assert tokens == expected()[name]["tokens"].tolist()


def test_an_adapter_without_lora_is_merged_into_the_weights_that_are_trained(tmp_path):
    task = language.make_task(config_of(tiny.write("adapter", tmp_path / "adapter")), with_data=False)
    assert task.frozen is None
    loss = jax.jit(functools.partial(mean_loss, task))(variables_of(task), tiny.make_packed_batch())
    assert loss == pytest.approx(expected()["adapter"]["loss"], abs=1e-4)


def test_bfloat16_computes_nearly_the_same_from_a_base_in_the_type_of_its_files(tmp_path):
    task = language.make_task(config_of(tiny.write("qwen2", tmp_path / "m"), 2, dtype="bfloat16"), with_data=False)
    assert {leaf.dtype.name for leaf in jax.tree.leaves(task.frozen)} == {"bfloat16"}

    def first_step(frozen):
        params = task.init(KEY).params
        return jax.value_and_grad(lambda p: mean_loss(task, Variables(p, frozen=frozen), tiny.make_packed_batch()))(
            params
        )

    loss, gradients = jax.jit(first_step)(jax.tree.map(np.asarray, task.frozen))
    assert 1e-5 < abs(loss - expected()["qwen2"]["loss"]) < 0.02  # new adapters change nothing
    assert {leaf.dtype.name for leaf in jax.tree.leaves(gradients)} == {"float32"}
    assert np.abs(gradients["layers"]["mlp"]["up_proj"]["lora_B"]).min() > 0


def test_attention_is_dropped_in_training_alone(tmp_path):
    task = language.make_task(config_of(tiny.write("llama", tmp_path / "m")), with_data=False)
    loss = jax.jit(functools.partial(mean_loss, task, variables_of(task), tiny.make_packed_batch(), train=True))
    losses = [float(loss(key=jax.random.key(seed))) for seed in (0, 0, 1)]
    assert losses[0] == losses[1] != losses[2]
    assert abs(losses[0] - expected()["llama"]["loss"]) > 1e-3


def test_dropout_removes_its_share_of_attention_weights_and_scales_the_rest():
    size = 64
    zeros = jnp.zeros((1, 1, size, size))
    dropped = jax.jit(lambda: attend(zeros, zeros, jnp.eye(size)[None, None], Visible(None, None, None), 0.25, KEY))
    scaled = (np.asarray(dropped())[0, 0] * np.arange(1, size + 1)[:, None])[np.tril_indices(size)]
    np.testing.assert_allclose(scaled[scaled > 0], 1 / 0.75, rtol=1e-5)
    assert np.mean(scaled == 0) == pytest.approx(0.25, abs=0.03)


def test_cross_entropy_in_chunks_is_that_of_optax_and_never_holds_all_logits():
    rng = np.random.default_rng(0)
    hidden, head = rng.standard_normal((3, 1001, 4), np.float32), rng.standard_normal((500, 4), np.float32)
    labels = np.where(rng.random((3, 1001)) < 0.5, (hidden @ head.T).argmax(-1), 7).astype(np.int32)
    weight = rng.random((3, 1001), np.float32) / 1000

    def whole(hidden, head, labels):
        logits = hidden @ head.T
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels), 1.0 * (logits.argmax(-1) == labels)

    def compiled(function):
        def total(hidden, head):
            loss, correct = function(hidden, head, jnp.asarray(labels))
            return (loss * weight).sum(), (loss, correct)

        return jax.jit(jax.grad(total, (0, 1), has_aux=True)).lower(hidden, head).compile()

    chunked = compiled(cross_entropy)
    close = functools.partial(np.testing.assert_allclose, rtol=1e-4, atol=1e-6)
    jax.tree.map(close, chunked(hidden, head), compiled(whole)(hidden, head))
    assert chunked.memory_analysis().temp_size_in_bytes < 4 * labels.size * len(head) / 2


@pytest.mark.slow
def test_the_program_does_not_grow_with_depth_and_remat_stores_less():
    def lowered(**options):
        task = language.make_task(config_of("decoder", width=16, **options), with_data=False)
        gradient = jax.grad(lambda params: mean_loss(task, Variables(params), tiny.make_packed_batch()))
        return jax.jit(gradient).lower(jax.eval_shape(task.init, KEY).params)

    deep = lowered(num_layers=32)
    assert len(deep.as_text().splitlines()) == len(lowered(num_layers=2).as_text().splitlines())
    assert "32x302x384xf32" in deep.as_text()  # the MLP's activations of all layers
    assert "32x302x384xf32" not in lowered(num_layers=32, remat=True).as_text()


@pytest.mark.slow
def test_every_logit_and_gradient_is_that_of_transformers(tmp_path):
    for name, theirs in tiny.run_transformers(tmp_path).items():
        assert_as_stored(name, theirs, 1e-5)
        assert theirs.pop("tokens/0").tolist() == expected()[name]["tokens"].tolist()
        found = of_tiny(name, tmp_path / "ours" / name)
        assert set(found) == set(theirs)
        for key, value in theirs.items():
            np.testing.assert_allclose(found[key], value, rtol=0, atol=1e-4, err_msg=f"{name} {key}")


@pytest.mark.slow
@pytest.mark.full_compilation
def test_smollm2_has_the_logits_and_the_answer_that_it_has_in_transformers(tmp_path, capsys):
    question = "What is gossip?"
    text = language.model_of(config_of(SMOL)).source.tokenizer
    tokens = np.array([text.encode("Gossip spreads in a number of rounds that grows with the logarithm of the crowd.")])
    positions = np.arange(tokens.size)[None]
    batch = {"tokens": tokens, "positions": positions, "segments": np.ones_like(tokens), "trained": positions > 0}
    job = {"folder": hub.model_folder(SMOL), "prompts": [question], "max_new_tokens": 24, "gradients": True}
    theirs = tiny.ask_oracle({"smol": job | tiny.unpack_batch(batch)}, tmp_path)["smol"]
    for key, value in ours(config_of(SMOL), batch).items():
        np.testing.assert_allclose(value, theirs[key], rtol=0, atol=1e-3, err_msg=key)
    generate.main([SMOL, f"--prompt={question}", "--max_new_tokens=24"])
    assert capsys.readouterr().out == f"{theirs['text/0']}\n"
