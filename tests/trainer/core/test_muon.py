"""The trainer's Muon: its defaults, its keys, and that it is the library's."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.config import derive
from crossover_jax.trainer.configs.keys import RATE
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.optimizers import make_optimizer, optimizer_at
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.learning_rate import B2, DECAY, choose_learning_rate
from crossover_jax.trainer.settings.stored import StoredSettings
from crossover_jax.trainer.task import by_name
from tests.oracles import assert_first_muon_step
from tests.pages import ROOT, blocks
from tests.trainer.core.test_roles import DECODER, params_of
from tests.trainer.planning.test_fitting import ONE_DEVICE, resolved
from tests.trainer.settings.resolving import settle

CPU, H100 = Target("cpu"), Target("gpu", 9.0)


def with_defaults(stored=None, **keys):
    config = resolved(ONE_DEVICE, stored, optimizer="muon", **keys)
    return choose_learning_rate(config, tasks.make_task(config, with_data=False))


@pytest.mark.parametrize(
    ("keys", "rate", "decay"),
    [
        ({"config": "lm"}, 0.02, 0.094),  # 1.25 / 64, and 1.5 / (0.02 × 800)
        ({"config": "lm", "steps": 1600}, 0.02, 0.047),
        ({"config": "lm_1m"}, 0.0098, 0.19),
        ({"config": "decoder"}, 0.0098, 0.3),
        ({"model": "mlp", "steps": 5000}, 0.0049, 0.061),
        ({"steps": 5000}, 0.02, 0.015),
        ({"config": "lm", RATE: 0.016}, 0.016, 0.12),
        ({"config": "lm", DECAY: 5e-4}, 0.02, 5e-4),
        ({"config": "lm", "algorithm": "diloco"}, 0.02, 0.094),
        ({"config": "lm", "algorithm": "crossover", "num_workers": 4}, 0.02, 0.094),  # its steps are lengthened
        ({"config": "lm", "algorithm": "crossover_overlap", "num_workers": 64}, 0.02, 0.094),
        ({"config": "lm", "algorithm": "crossover", "num_workers": 4, "muon.plain": True}, 0.039, 0.048),  # times √4
        ({"config": "lm", "algorithm": "crossover_overlap", "num_workers": 64, "mean_rank": 0}, 0.11, 0.017),  # √32
    ],
    ids=str,
)
def test_the_defaults_follow_width_and_length_unless_the_user_sets_them(keys, rate, decay):
    config = with_defaults(**{"algorithm": "allreduce"} | keys)
    assert (config[RATE], config[DECAY], config[B2]) == (rate, decay, 0.99)


@pytest.mark.parametrize(
    ("keys", "rate", "is_noted"),
    [
        ({"mean_rank": 0}, 0.032, True),
        ({"mean_rank": 0}, 0.09, False),
        ({}, 0.01, False),
        ({"algorithm": "allreduce"}, 0.01, False),
    ],
    ids=str,
)
def test_a_rate_that_is_too_low_for_pure_gossip_is_kept_with_a_note(keys, rate, is_noted, capsys):
    keys = {"algorithm": "crossover_overlap", RATE: rate} | keys
    assert with_defaults(config="lm", num_workers=8, **keys)[RATE] == rate
    assert ("Muon needs about 2.8 times AllReduce's learning rate" in capsys.readouterr().out) == is_noted


@pytest.mark.parametrize("algorithm", ["crossover_overlap", "crossover"])
def test_under_gossip_the_mean_step_on_noise_is_as_long_as_allreduce_s(algorithm):
    params = {"hidden": jnp.zeros((32, 32)), "head": jnp.zeros((32, 32))}
    roles = {"hidden": cj.Role("matrix", (0,), (1,)), "head": cj.Role("head", (0,), (1,))}
    noise = np.random.default_rng(0).normal(size=(60, 2, 8, 32, 32)).astype(np.float32)

    def last_step(**keys):
        keys |= {"num_workers": 8, "schedule.decay": "constant", "schedule.warmup": 0.0, RATE: 0.01, DECAY: 0.0}
        config = resolved(ONE_DEVICE, None, config="lm", optimizer="muon", **keys)
        built = make_algorithm(config, make_optimizer(config, len(noise), roles=roles), params)
        step = cj.per_worker(built.update, 8, replicated=[3], donate=False)
        new, state = cj.copies((params, built.init(params)), 8)
        for number, grads in enumerate(noise):
            old, (new, state) = new, step(dict(zip(params, grads, strict=True)), state, new, number)
        return np.array([np.linalg.norm((new[name] - old[name]).mean(0)) for name in params])

    expected = last_step(algorithm="allreduce")
    np.testing.assert_allclose(last_step(algorithm=algorithm), expected, rtol=0.2)
    assert (last_step(algorithm=algorithm, **{"muon.plain": True}) < 0.5 * expected).all()


@pytest.mark.parametrize("began_with", [{}, {RATE: 0.032, DECAY: 0.03}, {B2: 0.95}], ids=str)
def test_a_stored_run_keeps_its_values_also_if_it_is_extended(began_with):
    stored = as_json(with_defaults(config="lm")) | began_with
    assert as_json(with_defaults(stored, config="lm", steps=9000)) == stored | {"steps": 9000}


@pytest.mark.parametrize(
    ("target", "keys", "began_on", "dtype"),
    [
        (H100, {}, None, "bf16"),
        (Target("tpu"), {}, None, "bf16"),
        (Target("gpu", 7.5), {}, None, "f32"),
        (CPU, {}, None, "f32"),
        (H100, {"muon.version": 2}, None, "f32"),
        (H100, {}, CPU, "f32"),
        (CPU, {}, H100, "bf16"),
    ],
    ids=str,
)
def test_a_new_run_orthogonalizes_in_bfloat16_where_devices_have_it(target, keys, began_on, dtype):
    def fitted(target, stored=None):
        config = trainer.load_config("lm", optimizer="muon", **keys)
        return settle(config, ONE_DEVICE._replace(target=target), None, StoredSettings(stored or {}))[:2]

    config, task = fitted(target, began_on and as_json(fitted(began_on)[0]))
    optimizer = optimizer_at(config, 0.1, task.roles)
    text = jax.jit(lambda x: optimizer.update(x, optimizer.init(x), x)).lower(params_of(task)).as_text()
    assert set(re.findall(r"dot_general.*x(\w+)>\n", text)) == {dtype}


def test_include_and_exclude_move_matrices_between_muon_and_adamw():
    config = with_defaults(config="lm", **{"muon.include": "head,*norm", "muon.exclude": "layers/u*", DECAY: 0.5})
    config = derive(config, {"clip_norm": None})
    task = tasks.make_task(config, with_data=False)
    table = DECODER | {"head": ("matrix", (0,), (1,)), "layers/up": ("head",)}
    assert_first_muon_step(optimizer_at(config, 0.1, task.roles), params_of(task), table, rate=0.1, weight_decay=0.5)


@pytest.mark.slow
def test_the_loop_of_the_guide_and_the_trainer_give_the_same_parameters(tmp_path):
    (block,) = (block for block in blocks(ROOT / "docs" / "diloco.md", "python") if "cj.muon(" in block)
    guide = {}
    exec(re.sub(r"num_steps = \d+", "num_steps = 40", block), guide)
    examples = np.concatenate(guide["batches"])
    task = trainer.nnx_task(
        lambda rngs: guide["make_model"](),
        lambda model, batch: jax.vmap(lambda row: guide["loss_fn"](model, row[None]))(batch),
        train_data=lambda: iter(examples),
        eval_data=examples[:8],
    )
    keys = {"num_workers": 4, "steps": 40, "batch_size": len(examples) // 40, "schedule.warmup": 0.0}
    keys |= {"diloco.stream": True, "checkpoint.every": None}
    config = trainer.load_config(task=task, algorithm="diloco", optimizer="muon", **keys)
    state, _ = trainer.train(config, tmp_path, devices=jax.devices()[:1])
    expected = by_name(nnx.state(guide["state"][0], nnx.Param))
    assert by_name(state.params).keys() == expected.keys()
    for name, leaf in by_name(state.params).items():
        np.testing.assert_allclose(leaf, expected[name], atol=1e-4, err_msg=name)


@pytest.mark.slow
def test_sharded_workers_train_as_simulated_ones(tmp_path):
    def make_task():
        x = np.random.default_rng(0).normal(size=(64, 256)).astype(np.float32)
        return trainer.nnx_task(
            lambda rngs: nnx.Sequential(nnx.Linear(256, 512, rngs=rngs), jnp.tanh, nnx.Linear(512, 2, rngs=rngs)),
            lambda model, batch: ((model(batch) - batch[:, :2]) ** 2).sum(-1),
            train_data=x,
            eval_data=x,
        )

    keys = {"task": make_task, "optimizer": "muon", "algorithm": "allreduce", "num_workers": 2, "steps": 3}
    kernels = []
    for name, layout in {"simulated": {"simulate": "yes"}, "sharded": {"inner.fsdp": 2}}.items():
        config = trainer.load_config(**keys, **layout, batch_size=32)
        state, _ = trainer.train(config, tmp_path / name, devices=jax.devices()[:4])
        kernels.append(state.params["layers"][0]["kernel"])
    assert "fsdp" in kernels[1].sharding.spec
    np.testing.assert_allclose(*kernels, atol=2e-5)
