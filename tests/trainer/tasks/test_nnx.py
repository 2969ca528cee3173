"""`nnx_task` trains models as people write them, and as a plain Flax loop does."""

import contextlib
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import linen, nnx
from jax.sharding import AbstractMesh, AxisType
from jax.sharding import PartitionSpec as P

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints, models, tasks
from crossover_jax.trainer.configs import task as task_config
from crossover_jax.trainer.core.program import variable_specs
from crossover_jax.trainer.data.batches import shuffle_indices
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.task_summary import report_task
from crossover_jax.trainer.tasks.checks import complete_task
from crossover_jax.trainer.tasks.variables import by_name
from tests.cases import slow_except
from tests.trainer.helpers import override_config, sigterm_at
from tests.trainer.tasks import modules
from tests.trainer.tasks.modules import DATA, STYLES, loss, own_mesh

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:qwix")
BATCH, STEPS, RATE = 16, 4, 0.5


def task_of(model, loss=loss, **arguments):
    return trainer.nnx_task(model, loss, train_data=DATA, eval_data=DATA, **arguments)


def config_of(**changes):
    config = task_config.get_config()
    config.update(num_workers=2, batch_size=BATCH, eval_batch_size=32, steps=STEPS, log_every=1, eval_every=100.0)
    config.update(optimizer="sgd", algorithm="allreduce")
    config.sgd.update(momentum=0.0, weight_decay=0.0)
    config.schedule.update(learning_rate=RATE, warmup=0.0)
    config.schedule.cosine.end = 1.0
    return override_config(config, **changes)


def set_up(task, **changes):
    """Check and report the task as a run does. Returns the specs of its parameters by name."""
    config = with_arguments(config_of(**changes), task=task, algorithm=None)
    task = tasks.make_task(config)
    params = jax.eval_shape(task.init, jax.random.key(0)).params
    report_task(config, task, params)
    mesh = AbstractMesh((config.inner.fsdp, config.inner.tensor), ("fsdp", "tensor"))
    return by_name(variable_specs(config, task, mesh, trainer.Variables(params, frozen=task.frozen)).params)


def flax_loop(style):
    """The losses and trained parameters, under the model's own mesh. BatchNorm sees each worker's half of a batch."""
    wrt = style.wrt or nnx.Param
    with nnx.use_eager_sharding(style.axis_type is not None):
        model = style.build(rngs=nnx.Rngs(0 if style.is_built or style.wrt else models.weights_key(0)))
        model.set_attributes(axis_name=None, raise_if_not_found=False)
        optimizer = nnx.Optimizer(model, optax.sgd(RATE), wrt=wrt)

        @nnx.jit
        def step(model, optimizer, halves):
            mean_loss = lambda model: sum(loss(model, half, None).mean() for half in halves) / 2
            value, grads = nnx.value_and_grad(mean_loss, argnums=nnx.DiffState(0, wrt))(model)
            optimizer.update(model, grads)
            return value

        losses = []
        for places in shuffle_indices(np.arange(STEPS * BATCH), 32, seed=0).reshape(STEPS, 2, -1):
            losses.append(float(step(model, optimizer, [jax.tree.map(lambda x: x[half], DATA) for half in places])))
    return losses, by_name(nnx.state(model, wrt))


def task_in(style):
    return task_of(style.build(rngs=nnx.Rngs(0)) if style.is_built else style.build, wrt=style.wrt)


@pytest.mark.parametrize("name", slow_except(list(STYLES), "lora"))
def test_a_model_trains_resumes_and_exports_as_in_a_flax_loop(name, tmp_path):
    style = STYLES[name]
    with jax.set_mesh(own_mesh(style.axis_type)):
        task = task_in(style)
        train = partial(trainer.train, config_of(inner__fsdp=2), tmp_path / "run", task=task, devices=jax.devices()[:4])
        with pytest.raises(trainer.Preempted):
            train(on_step=sigterm_at(2))
        _, rows = train()
        figures = trainer.export(tmp_path / "run", tmp_path / "out", task=task, batch_norm="average")
        losses, params = flax_loop(style)
    assert [row["train/loss"] for row in rows] == pytest.approx(losses, rel=1e-5)
    assert figures.loss == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-5)
    exported = by_name(ocp.StandardCheckpointer().restore(tmp_path / "out" / "model")["params"])
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5), exported, params)
    assert rows[-1]["wire_bytes_per_step"] == sum(leaf.nbytes for leaf in params.values())
    if style.wrt:
        saved = checkpoints.read_metadata(tmp_path / "run", STEPS)["leaves"]
        assert all("lora" in name for name in saved if "kernel" in name or "embed" in name)


@pytest.mark.parametrize(
    ("name", "num_devices", "changes"),
    [
        ("constraints", 1, {}),
        pytest.param("shard_map", 1, {"micro_batches": 2}, marks=pytest.mark.slow),
        pytest.param("annotated", 4, {"inner__tensor": 2}, marks=pytest.mark.slow),
        pytest.param("explicit", 8, {"inner__fsdp": 2, "inner__tensor": 2}, marks=pytest.mark.slow),
        pytest.param("annotated", 16, {"inner__fsdp": 2, "inner__tensor": 2}, marks=pytest.mark.slow),
        pytest.param("lora", 8, {"inner__tensor": 2}, marks=pytest.mark.slow),
    ],
)
def test_other_layouts_give_the_same_losses(name, num_devices, changes, tmp_path):
    style = STYLES[name]
    config = config_of(checkpoint__every=None, **changes)
    with jax.set_mesh(own_mesh(style.axis_type)):
        state, rows = trainer.train(config, tmp_path, task=lambda: task_in(style), devices=jax.devices()[:num_devices])
        assert [row["train/loss"] for row in rows] == pytest.approx(flax_loop(style)[0], rel=1e-5)
    if not style.wrt and num_devices > 1:
        shard = state.params["up"]["kernel"].addressable_shards[0].data
        assert shard.shape == (1, 8 // config.inner.fsdp, 16 // config.inner.tensor)


def test_the_loss_s_rngs_follow_the_key_and_a_fixed_seed_is_refused(capsys):
    model = partial(modules.Normalized, rate=0.5)
    task = task_of(model)
    variables = jax.jit(task.init)(jax.random.key(0))
    call = jax.jit(lambda seed: task.loss(variables, DATA, key=jax.random.key(seed), train=True).value)
    assert not np.array_equal(call(0), call(1))
    set_up(task)
    assert "WARNING" not in capsys.readouterr().out
    with pytest.raises(ValueError, match="repeats one mask"):
        set_up(task_of(model, lambda model, batch: loss(model, batch, nnx.Rngs(0))))


FIXED = jax.random.key(1)
NOISES = {
    "fixed beside the key": lambda state, batch, key: jax.random.normal(key) + jax.random.normal(FIXED),
    "fixed and raw": lambda state, batch, key: jax.random.normal(jax.random.PRNGKey(0)),
    "fixed in a jit": lambda state, batch, key: jax.jit(lambda x: x * jax.random.normal(jax.random.key(0)))(batch),
    "by the key in a jit": lambda state, batch, key: jax.jit(jax.random.normal)(key),
    "by a counter": lambda state, batch, key: jax.jit(lambda n: jax.random.normal(jax.random.fold_in(FIXED, n)))(state),
    "by the examples": lambda state, batch, key: jax.vmap(jax.random.normal)(jax.vmap(jax.random.key)(batch)),
}


@pytest.mark.parametrize("name", NOISES)
def test_only_noise_that_no_argument_of_the_loss_changes_is_refused(name):
    def noisy(variables, batch, *, key, train):
        value = variables.params * batch * NOISES[name](variables.state, batch, key)
        return trainer.Loss(value, state=variables.state + 1)

    variables, data = trainer.Variables(np.float32(1), np.int32(0)), np.arange(32, dtype=np.int32)
    task = trainer.Task(init=lambda key: variables, loss=noisy, train_data=data, eval_data=data)
    refusal = pytest.raises(ValueError, match="repeats one mask") if "fixed" in name else contextlib.nullcontext()
    with jax.numpy_dtype_promotion("standard"), refusal:
        assert complete_task(task, 4).mean_weight == 1


def test_the_loss_is_given_only_what_it_requires():
    seen = []

    def recording(model, batch, scale=3, *, train):
        seen.append((scale, train))
        return loss(model, batch, None)

    set_up(task_of(modules.Plain, recording))
    assert set(seen) == {(3, True), (3, False)}


@pytest.mark.parametrize(
    ("wrt", "counts"),
    [(nnx.Param, "408 trained, 0 frozen"), (nnx.LoRAParam, "88 trained, 320 frozen")],
)
def test_set_up_counts_parameters(wrt, counts, capsys):
    set_up(task_of(modules.with_lora, wrt=wrt))
    output = capsys.readouterr().out
    assert f"parameters: {counts}, 0 sharded\nbatch: label int32[16], token int32[16, 4]" in output


def test_a_model_with_adapters_must_say_what_is_trained():
    with pytest.raises(ValueError, match=r"wrt=nnx\.LoRAParam"):
        set_up(task_of(modules.with_lora))


def test_annotations_and_specs_keep_their_own_axis_names(capsys):
    both = {"inner__fsdp": 2, "inner__tensor": 2}
    model = partial(modules.Annotated, fsdp="embed", tensor="mlp")
    specs = set_up(task_of(model, axes={"embed": "fsdp", "mlp": "tensor"}), **both)
    assert (specs["up/kernel"], specs["embed/embedding"]) == (P("fsdp", "tensor"), P("tensor", "fsdp"))
    assert "320 sharded" in capsys.readouterr().out
    with nnx.use_eager_sharding(False):
        given = nnx.get_partition_spec(nnx.state(modules.Annotated(nnx.Rngs(0))))
    for form in (given, trainer.Variables(given), trainer.Variables(nnx.to_pure_dict(given))):
        assert set_up(task_of(modules.Plain, specs=form), **both) == specs
    with pytest.raises(ValueError, match=r"the names \['embed', 'mlp'\]: pass `axes="):
        set_up(task_of(model), **both)
    set_up(task_of(modules.Plain, specs=P("other")), inner__tensor=2)
    output = capsys.readouterr().out
    assert "the model's axes ['other']" in output
    assert "inner.tensor=2 shards no parameter" in output


def test_large_leaves_are_sharded_where_annotations_are_silent_and_odd_sizes_stay_whole():
    def model(rngs):
        plain = modules.Plain(rngs=rngs)
        plain.large = nnx.Param(jnp.zeros((256, 512)), out_sharding=(None, "model"))
        plain.odd = nnx.Param(jnp.zeros(7), out_sharding=("model",))
        return plain

    specs = set_up(task_of(model), inner__fsdp=2, inner__tensor=2)
    assert (specs["large"], specs["odd"]) == (P("fsdp", "tensor"), P())


def test_a_task_object_keeps_the_name_that_checkpoints_have_stored():
    assert with_arguments(config_of(), task=task_of(modules.Plain), algorithm=None).task == "<Task>"


def test_frozen_arrays_need_not_be_the_module_s(capsys):
    set_up(task_of(modules.Annotated, frozen={"teacher": np.ones(3)}), inner__fsdp=2)
    assert "320 trained, 3 frozen, 320 sharded" in capsys.readouterr().out


def test_a_used_module_with_tied_and_frozen_weights_keeps_its_outputs():
    model = modules.Plain(rngs=nnx.Rngs(0))
    model.alias = model.up
    model.hidden = nnx.Intermediate(jnp.ones(2))
    task = task_of(model, wrt=nnx.PathContains("down"))
    assert list(by_name(task.pretrained)) == ["params/down/kernel"]
    variables = jax.device_put(task.pretrained._replace(frozen=task.frozen))
    terms = task.loss(variables, DATA, key=jax.random.key(0), train=False)
    np.testing.assert_array_equal(terms.value, loss(model, DATA, None))
    assert hasattr(model, "hidden")


def test_linen_s_batch_norm_may_name_the_axis_of_pmap():
    norm = linen.BatchNorm(use_running_average=False, axis_name="batch", momentum=0.0)
    x = np.float32(DATA["token"])

    def init(key):
        variables = norm.init(key, x)
        return trainer.Variables(variables["params"], variables["batch_stats"])

    def norm_loss(variables, batch, *, key, train):
        y, new = norm.apply({"params": variables.params, "batch_stats": variables.state}, batch, mutable="batch_stats")
        return trainer.Loss(y, state=new["batch_stats"])

    task = trainer.Task(init=init, loss=norm_loss, train_data=x, eval_data=x)
    task = tasks.make_task(with_arguments(config_of(), task=task, algorithm=None))
    state = task.loss(init(jax.random.key(0)), x, key=None, train=True).state
    np.testing.assert_allclose(state["var"], x.var(0), rtol=1e-5)


def with_mesh_object():
    class Model(modules.Mapped):
        mesh = own_mesh(AxisType.Auto)

    with jax.set_mesh(Model.mesh):
        return task_of(Model)


@pytest.mark.parametrize(
    ("make_task", "message"),
    [
        (lambda: task_of(nnx.Linear), "build one from `rngs` alone"),
        (lambda: task_of(nnx.eval_shape(lambda: modules.Plain(rngs=nnx.Rngs(0)))), "must have weights"),
        (lambda: task_of(modules.Plain, wrt=nnx.LoRAParam), "selects none"),
        (lambda: task_of(modules.Plain, axes={"x": "y"}), "got 'y' for 'x'"),
        (lambda: task_of(modules.Plain, lambda model, batch, key: 0), "only `rngs` and `train`, got key"),
        (lambda: task_of(modules.Plain(rngs=nnx.Rngs(0)), pretrained={}), "`pretrained` must be left out"),
        (lambda: task_of(partial(modules.Normalized, rate=0.5), partial(loss, rngs=None)), "needs random streams"),
        (lambda: task_of(modules.Constrained), "call `nnx_task` under `jax.set_mesh"),
        (lambda: task_of(modules.Explicit), "call `nnx_task` under `jax.set_mesh"),
        (lambda: task_of(modules.Mapped), "call `nnx_task` under `jax.set_mesh"),
        (with_mesh_object, r"modules.py, line \d+.* leave `mesh=` out of `jax.shard_map`"),
    ],
)
def test_an_error_says_what_to_change(make_task, message):
    with pytest.raises(ValueError, match=message):
        set_up(make_task())
