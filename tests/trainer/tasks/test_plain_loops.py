"""A user's model is trained, scored and exported as its own loop does it, or refused in a sentence."""

import dataclasses
import functools
import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest
from flax import nnx

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer import Loss, Variables, tasks
from crossover_jax.trainer.configs import task as task_config
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.task import by_name
from tests.trainer.helpers import assert_same_bits, override_config, sigterm_at
from tests.trainer.run.small import warnings_in
from tests.trainer.tasks import model_table as table
from tests.trainer.tasks.model_table import HELD_OUT, MODELS, TRAIN, Functional, Module

LAYOUTS = {  # devices and settings
    "one worker": (1, {"num_workers": 1}),
    "mesh": (4, {}),
    "simulated": (1, {}),
    "shared devices": (2, {}),
    "sharded": (8, {"inner__fsdp": 2}),
}
IN_CI = {
    ("target network", "mesh"),
    ("spectral norm", "one worker"),
    ("dropout turned off", "one worker"),
    ("in-batch negatives", "sharded"),
    ("running minimum", "simulated"),
    ("infinite metric", "one worker"),
    ("rematerialized adapters", "one worker"),
    ("complex fit", "one worker"),
    ("frozen experts", "one worker"),
    ("codebook over a mapped axis", "shared devices"),
}
CASES = sorted(IN_CI | {(name, "mesh") for name in MODELS})


def config_of(**changes):
    config = task_config.get_config()
    config.update(num_workers=4, algorithm="allreduce", optimizer="sgd", log_every=1, eval_every=100.0)
    config.update(batch_size=table.BATCH, eval_batch_size=table.EVAL_BATCH, steps=table.STEPS)
    config.sgd.update(momentum=table.MOMENTUM, weight_decay=0.0)
    config.schedule.update(learning_rate=table.RATE, warmup=0.0)
    config.schedule.cosine.end = 1.0
    return override_config(config, **changes)


def train(workdir, task, num_devices=1, on_step=None, **changes):
    return trainer.train(config_of(**changes), workdir, task=task, devices=jax.devices()[:num_devices], on_step=on_step)


def set_up(task, **changes):
    return tasks.make_task(with_arguments(config_of(**changes), task=task, algorithm=None))


@functools.cache
def plain_loop(name):
    return MODELS[name].plain_loop()


def assert_arrays(params, state, expected, frozen=None):
    """Each array of the plain loop's model is a parameter, state or frozen, and has the same values."""
    arrays = by_name(params) | by_name(state) | by_name(frozen)
    assert arrays.keys() == expected.keys()
    for name, array in arrays.items():
        np.testing.assert_allclose(array, np.broadcast_to(expected[name], array.shape), atol=2e-5, err_msg=name)


@pytest.mark.parametrize(
    ("name", "layout"), [pytest.param(*case, marks=() if case in IN_CI else pytest.mark.slow) for case in CASES]
)
def test_parameters_state_and_scores_are_those_of_the_plain_loop(name, layout, tmp_path, capsys):
    task = MODELS[name].task()
    num_devices, changes = LAYOUTS[layout]
    state, rows = train(tmp_path / "run", task, num_devices, **changes)
    figures = trainer.export(tmp_path / "run", tmp_path / "out", task=task, batch_norm="average", evaluate=True)
    exported = ocp.StandardCheckpointer().restore(tmp_path / "out" / "model")
    expected = plain_loop(name)

    assert [row["train/loss"] for row in rows] == pytest.approx(expected.losses, rel=1e-4)
    frozen = {path: leaf for path, leaf in by_name(task.frozen).items() if not path.startswith("target")}
    assert frozen.keys().isdisjoint(by_name(state.model_state))
    assert_arrays(state.params, state.model_state, expected.arrays, frozen)
    assert_arrays(exported["params"], exported["model_state"], expected.arrays, frozen)
    for key in ("eval/mean/{}", "eval/workers/{}_min", "eval/workers/{}_max"):
        scores = {metric: rows[-1][key.format(metric)] for metric in expected.held_out}
        assert scores == pytest.approx(expected.held_out, rel=1e-4)
    assert figures.metrics == pytest.approx(expected.held_out, rel=1e-4)
    about_settings = r"config\.|--algorithm=allreduce has no effect"
    warnings = [warning for warning in warnings_in(capsys) if not re.search(about_settings, warning)]
    assert [re.search(r"\S*mape|$", warning)[0] for warning in warnings] == (
        ["train/mape", "eval/mean/mape"] if name == "infinite metric" else []
    )


# What a loss writes


def test_micro_batches_see_what_the_earlier_ones_have_written(tmp_path):
    def halving(variables, batch, **_):
        slope = variables.params["slope"]
        return Loss(slope * batch["x"][:, 0], state=Variables({"slope": slope / 2}))

    task = trainer.Task(init=lambda key: {"slope": jnp.ones(())}, loss=halving, train_data=TRAIN, eval_data=TRAIN)
    state, _ = train(tmp_path, task, num_workers=1, micro_batches=2, steps=1)
    gradient = next(table.train_batches())["x"][:, 0].mean()
    np.testing.assert_allclose(state.params["slope"], 1 / 4 - table.RATE * gradient, rtol=1e-5)


def test_a_write_changes_the_model_of_an_algorithm_that_keeps_a_multiple_of_it(tmp_path):
    def doubled(optimizer):
        def update(grads, state, params, step):
            return jax.tree.map(lambda x, gradient: x - table.RATE * gradient / 2, params, grads), state

        return cj.Algorithm(lambda params: (), update, lambda params, _: jax.tree.map(lambda x: 2 * x, params))

    def resetting(variables, batch, **_):
        return Loss(variables.params * jnp.ones(len(batch["x"])), state=Variables(jnp.float32(3)))

    task = trainer.Task(init=lambda key: jnp.ones(()), loss=resetting, train_data=TRAIN, eval_data=TRAIN)
    config = override_config(task_config.get_config(), num_workers=1, steps=2)
    _, rows = trainer.train(config, tmp_path, task=task, algorithm=doubled, devices=jax.devices()[:1])
    assert rows[-1]["eval/mean/loss"] == pytest.approx(3 - table.RATE)


def test_clipping_leaves_master_weights_their_low_bits():
    task = set_up(Module(lambda rngs: nnx.Linear(4, 4, param_dtype=jnp.bfloat16, rngs=rngs), table.clipping).task())
    kernel = jnp.tile(jnp.array([0.10001, -0.10001, 5, -5]), (4, 1))
    terms = task.loss(Variables({"kernel": kernel, "bias": jnp.zeros(4)}, {}), TRAIN, key=jax.random.key(0), train=True)
    limit = float(jnp.bfloat16(0.2))
    np.testing.assert_array_equal(terms.state.params["kernel"], jnp.clip(kernel, -limit, limit))


def test_a_target_network_resumes_to_the_same_bits(tmp_path):
    task = MODELS["target network"].task()
    whole, _ = train(tmp_path / "whole", task, num_workers=1)
    with pytest.raises(trainer.Preempted):
        train(tmp_path / "cut", task, on_step=sigterm_at(2), num_workers=1)
    assert_same_bits(train(tmp_path / "cut", task, num_workers=1)[0], whole)


def setting(change):
    def loss(model, batch):
        scale = getattr(model, "scale", 1.0)
        change(model)
        return scale * table.squared_error(model, batch)

    def build(rngs):
        model = table.linear(rngs)
        model.scale, model.calls, model.is_training = 1.0, 0, False
        return model

    return Module(build, loss).task()


def test_a_python_value_that_later_steps_would_see_is_refused():
    with pytest.raises(ValueError, match=r"got model.scale: make it an `nnx.Variable`"):
        set_up(setting(lambda model: setattr(model, "scale", 0.5)))
    with pytest.raises(ValueError, match=r"got model.calls: "):
        set_up(setting(lambda model: setattr(model, "calls", model.calls + 1)))
    assert set_up(setting(lambda model: setattr(model, "is_training", True))).mean_weight == 4
    with_dropout = table.between_linears(lambda rngs: nnx.Dropout(0.5, rngs=rngs))
    assert (
        set_up(Module(with_dropout, lambda model, batch: (model(batch["x"]), model.eval())[0]).task()).mean_weight == 4
    )


@pytest.mark.parametrize(
    ("new", "message"),
    [
        (Variables({"other": jnp.zeros(4)}), "like the params that `init` makes, where other is absent"),
        (Variables({"bias": jnp.zeros(3)}), r"bias is float32\[4\], got float32\[3\]"),
        (Variables(None, frozen=jnp.zeros(2)), "must not change `frozen`"),
    ],
)
def test_a_write_that_cannot_be_kept_is_refused(new, message):
    model = Functional(table.matrix_and_bias, lambda params, state, batch, *_: Loss(batch["x"], state=new))
    with pytest.raises(ValueError, match=message):
        set_up(model.task(frozen=np.ones(2)))


# Modes and axes


def test_layers_without_a_mode_of_their_own_follow_training_and_evaluation(capsys):
    seen = []

    class Layers(nnx.Module):
        def __init__(self, rngs):
            self.attention = nnx.MultiHeadAttention(2, 4, dropout_rate=0.1, rngs=rngs)
            self.off = nnx.Dropout(0.5, deterministic=True)

    def loss(model, batch, train):
        seen.append((train, model.attention.deterministic, model.off.deterministic))
        return batch["x"]

    set_up(Module(Layers, loss).task())
    assert set(seen) == {(True, False, True), (False, True, True)}
    assert "also in training: model.off;" in capsys.readouterr().out


def behind_batch_norm(rngs, axis):
    return nnx.Sequential(table.batch_norm(rngs, axis), table.Quantizer(rngs, axis))


@pytest.mark.parametrize(
    "model",
    [
        Module(table.Towers, table.info_nce, axis="workers"),
        Module(table.between_linears(table.Quantizer), axis="data"),
        Module(behind_batch_norm, axis="batch"),
        Module(table.between_linears(lambda rngs, axis: nnx.LayerNorm(4, axis_name=axis, rngs=rngs)), axis="model"),
        Module(table.between_linears(lambda rngs, axis: lambda x: x / jax.lax.axis_size(axis)), axis="i"),
    ],
    ids=lambda model: model.axis,
)
def test_an_axis_that_is_not_mapped_is_refused_where_it_would_matter(model, capsys):
    with pytest.raises(ValueError, match=f"must name the axis \"worker\", got '{model.axis}'.*axes=") as error:
        set_up(model.task(axes=None))
    assert "\n" not in str(error.value)
    set_up(model.task(axes=None), num_workers=1)
    set_up(model.task(axes={model.axis: None}))
    assert warnings_in(capsys) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["codebook over a mapped axis", "in-batch negatives", "target network"])
def test_a_model_with_a_mesh_of_its_own_reaches_the_workers_and_writes(name, tmp_path):
    with jax.set_mesh(jax.make_mesh((1,), ("data",), (jax.sharding.AxisType.Auto,))):
        task = MODELS[name].task()
    _, rows = train(tmp_path, task, 8, inner__fsdp=2)
    assert [row["train/loss"] for row in rows] == pytest.approx(plain_loop(name).losses, rel=1e-4)
    assert rows[-1]["eval/mean/loss"] == pytest.approx(plain_loop(name).held_out["loss"], rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["crossover", "sgp"])
@pytest.mark.parametrize("name", ["spectral norm", "target network", "codebook", "complex filter"])
def test_gossip_on_a_mesh_is_its_simulation(name, algorithm, tmp_path):
    task = MODELS[name].task()
    on_mesh, simulated = (train(tmp_path / str(n), task, n, algorithm=algorithm, micro_batches=2)[0] for n in (4, 1))
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), on_mesh[:2], simulated[:2])


def test_equal_workers_with_unequal_state_are_not_told_to_exchange_more(tmp_path, capsys):
    def loss(params, state, batch, train, axis):
        sign = (-1.0) ** jax.lax.axis_index(axis) if train else state
        return Loss(batch["x"][:, 0] * 0 * params + 1 - sign**2, state=sign)

    train(tmp_path, Functional(lambda key: Variables(jnp.ones(()), jnp.zeros(())), loss).task())
    (warning,) = warnings_in(capsys)
    assert re.search('much worse than the workers.*over the axis "worker"', warning)
    assert "Exchange" not in warning


# Set-up


def test_user_code_is_given_only_values_that_training_has(tmp_path):
    seen = []

    def loss(variables, batch, *, key, train):
        weight = variables.frozen["weights"][batch["tokens"]] * variables.state * variables.params["scale"]
        return Loss(variables.params["scale"] * batch["x"], jax.lax.stop_gradient(weight))

    weights = np.arange(8, dtype=np.float32)
    task = trainer.Task(
        init=lambda key: Variables({"scale": jnp.zeros(())}, jnp.full((), 3.0)),
        pretrained=Variables({"scale": np.float32(2)}),
        frozen={"weights": weights},
        loss=loss,
        scores=lambda means: seen.append(means["loss"]) or {"score": means["loss"]},
        best="score",
        train_data=TRAIN,
        eval_data=HELD_OUT,
    )
    assert set_up(task).mean_weight == pytest.approx(6 * weights[TRAIN["tokens"]].sum(1).mean())
    assert seen == []
    with pytest.raises(ValueError, match=r"`Task.best` must be one of loss, score, .* got 'scroe'"):
        train(tmp_path, dataclasses.replace(task, best="scroe"), on_step=pytest.fail, num_workers=1)
    assert seen == [pytest.approx(np.average(2 * HELD_OUT["x"], weights=weights[HELD_OUT["tokens"]]))]


# Evaluation


@pytest.mark.parametrize("layout", ["simulated", "mesh"])
def test_a_loss_that_couples_examples_sees_only_the_batches_of_the_data_each_with_its_own_key(layout, tmp_path):
    seen = set()

    def loss(variables, batch, *, key, train):
        if not train:
            jax.debug.callback(lambda x, noise: seen.add((*x.tolist(), float(noise))), batch, jax.random.uniform(key))
        return variables.params * (batch - batch.mean())

    task = trainer.Task(init=lambda key: jnp.ones(()), loss=loss, train_data=np.zeros(16), eval_data=np.arange(21.0))
    train(tmp_path / "run", task, LAYOUTS[layout][0])
    trainer.export(tmp_path / "run", tmp_path / "out", task=task, evaluate=True)
    assert sorted(batch[:-1] for batch in seen) == [tuple(range(i, min(i + 8, 21))) for i in (0, 8, 16)]
    assert len({batch[-1] for batch in seen}) == 3


def test_independent_examples_are_still_shared_by_the_workers():
    for name in ("masked attention", "convolution", "lstm", "frozen batch norm", "scanned adapters", "meta-learning"):
        assert not set_up(MODELS[name].task()).couples_examples, name


def test_a_loss_for_one_batch_size_is_never_padded_unless_the_task_allows_it():
    task = Module(table.linear, lambda model, batch: model(batch["x"].reshape(8, 4))).task()
    with pytest.raises(ValueError, match=r"a batch of 5 held-out .* the task's `loss` fails"):
        set_up(task, num_workers=2)
    set_up(dataclasses.replace(task, couples_examples=False), num_workers=2)
    assert set_up(dataclasses.replace(task, eval_data=TRAIN), num_workers=2).couples_examples
