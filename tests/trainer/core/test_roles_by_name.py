"""Stored runs tell hidden matrices by their names. The oracles are the layers' own definitions, and an SVD."""

import math

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from crossover_jax.deprecated.roles_by_name import hidden_matrices, matrices_of_layers
from crossover_jax.trainer import models, tasks
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.settings.checks import complete_recorded_values
from crossover_jax.trainer.tasks.variables import by_name, first_variables
from tests.trainer.core.test_baselines import orthogonalised
from tests.trainer.language import tiny
from tests.trainer.planning.test_fitting import ONE_DEVICE, resolved


def matrices_in(params, **patterns):
    """For each of Muon's leaves: how many matrices it stacks, their inputs and their outputs."""
    all_axes = jax.tree.structure(params).flatten_up_to(hidden_matrices(params, **patterns))
    sizes = {}
    for (name, leaf), axes in zip(by_name(params).items(), all_axes, strict=True):
        if axes is not None:
            inputs, outputs = (math.prod(leaf.shape[axis] for axis in part) for part in axes)
            sizes[name.removesuffix("/kernel")] = (leaf.size // inputs // outputs, inputs, outputs)
    return sizes


def params_of(make_model):
    return jax.eval_shape(lambda: nnx.to_pure_dict(nnx.state(make_model(nnx.Rngs(0)), nnx.Param)))


def sequential(rngs):
    hidden = [nnx.Linear(8, 8, rngs=rngs) for _ in range(10)]
    return nnx.Sequential(*hidden, nnx.Linear(8, 1, rngs=rngs))


def convolutional(rngs):
    return nnx.Sequential(
        nnx.Conv(3, 8, (3, 3), use_bias=False, rngs=rngs),
        nnx.BatchNorm(8, rngs=rngs),
        nnx.Conv(8, 6, (5,), rngs=rngs),
        nnx.Linear(6, 4, rngs=rngs),
        nnx.Linear(4, 2, rngs=rngs),
    )


def block(rngs):
    attention = nnx.MultiHeadAttention(2, 12, qkv_features=8, use_bias=False, decode=False, rngs=rngs)
    return nnx.Dict(attention=attention, ln=nnx.LayerNorm(12, rngs=rngs), fc=nnx.Linear(12, 20, rngs=rngs))


def stacked_with_tied_embedding(rngs):
    blocks = nnx.vmap(lambda key: block(nnx.Rngs(key)))(jax.random.split(rngs.params(), 3))
    return nnx.Dict(tokens=nnx.Embed(30, 12, rngs=rngs), blocks=blocks)


def adapted(rngs):
    return nnx.Dict(first=nnx.LoRA(8, 2, 6, rngs=rngs), second=nnx.LoRA(6, 2, 4, rngs=rngs))


class Linen(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        x = nn.Embed(30, 12)(tokens) + self.param("pos_embedding", nn.initializers.zeros, (1, 5, 12))
        return nn.Dense(30)(nn.Dense(20)(nn.MultiHeadAttention(2, qkv_features=8, name="attention")(x)))


def attention(prefix, stacked):
    sizes = {"query": (12, 8), "key": (12, 8), "value": (12, 8), "out": (8, 12)}
    return {f"{prefix}/{name}": (stacked, *size) for name, size in sizes.items()}


@pytest.mark.parametrize(
    ("make_model", "expected"),
    [
        (sequential, {f"layers/{index}": (1, 8, 8) for index in range(10)}),
        (convolutional, {"layers/0": (1, 27, 8), "layers/2": (1, 40, 6), "layers/3": (1, 6, 4)}),
        (stacked_with_tied_embedding, attention("blocks/attention", 3) | {"blocks/fc": (3, 12, 20)}),
        (
            adapted,
            {"first/lora_a": (1, 8, 2), "first/lora_b": (1, 2, 6)}
            | {"second/lora_a": (1, 6, 2), "second/lora_b": (1, 2, 4)},
        ),
    ],
)
def test_the_hidden_matrices_of_nnx_models(make_model, expected):
    assert matrices_in(params_of(make_model)) == expected


def test_the_hidden_matrices_of_a_linen_model():
    params = jax.eval_shape(Linen().init, jax.random.key(0), jnp.zeros((1, 5), int))["params"]
    assert matrices_in(params) == attention("attention", 1) | {"Dense_1": (1, 12, 20)}  # the head was made first


def test_a_user_can_choose_otherwise():
    params = params_of(convolutional)
    assert matrices_in(params, include="4", exclude="layers/0, 2/ker*").keys() == {"layers/3", "layers/4"}
    with pytest.raises(ValueError, match=r"`config\.muon\.exclude` must match parameters, such as layers/4/kernel"):
        hidden_matrices(params, exclude="conv")


@pytest.mark.parametrize("name", ["mlp", "resnet8"])
def test_of_our_classifiers_only_the_head_and_the_vectors_stay_with_adamw(name):
    params = jax.eval_shape(lambda: models.build(name, num_classes=10, image_shape=(8, 8, 1), seed=0)[1])
    kernels = {name.removesuffix("/kernel"): x for name, x in by_name(params).items() if name.endswith("/kernel")}
    del kernels["fc"]
    assert matrices_in(params) == {name: (1, x.size // x.shape[-1], x.shape[-1]) for name, x in kernels.items()}


@pytest.mark.parametrize("keys", [{"config": "lm"}, {"model": "base"}, {"model": "base", "lora": 2}], ids=str)
def test_of_language_models_muon_takes_the_layers_as_it_did(keys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if "model" in keys:
        tiny.write("llama", tmp_path / "base")
        keys = keys | {"data": "chat.jsonl"}
    task = tasks.make_task(resolved(ONE_DEVICE, **keys), with_data=False)
    params = jax.eval_shape(lambda: first_variables(task, 0).params)
    assert matrices_in(params)
    assert hidden_matrices(params) == matrices_of_layers(params)


def test_a_step_orthogonalises_filters_in_a_run_of_0_6_and_not_in_one_of_0_5():
    keys = {"optimizer": "muon", "muon.weight_decay": 0.0, "schedule": {"learning_rate": 1.0, "warmup": 0.0}}
    rng = np.random.default_rng(0)
    shapes = {"conv": (3, 3, 2, 8), "dense_1": (8, 6), "dense_2": (6, 4)}
    grads = {name: rng.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}

    def first_step(config):
        optimizer = make_optimizer(config, 10)
        return optimizer.update(grads, optimizer.init(grads), grads)[0]

    first_adam = 1 + 0.9 * 0.1 / (1 - 0.9**2)  # with Nesterov's momentum
    new = first_step(resolved(ONE_DEVICE, **keys))
    for name, rows in {"conv": 18, "dense_1": 8}.items():
        expected = -0.2 * np.sqrt(rows) * orthogonalised(grads[name].reshape(rows, -1))
        np.testing.assert_allclose(new[name].reshape(rows, -1), expected, atol=1e-3)
    np.testing.assert_allclose(new["dense_2"], -first_adam * np.sign(grads["dense_2"]), rtol=1e-3)
    stored = first_step(resolved(ONE_DEVICE, complete_recorded_values({"optimizer": "muon"}), **keys))
    np.testing.assert_allclose(stored["conv"], -first_adam * np.sign(grads["conv"]), rtol=1e-3)
