"""The roles of all models that the trainer is tested with equal written tables, and Muon's step equals numpy's."""

import dataclasses
from functools import partial

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import crossover_jax as cj
from crossover_jax.trainer import Preempted, Task, Variables, checkpoints, models, tasks
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.optimizers import make_optimizer, optimizer_at
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.stored import read_stored_settings, restore_plan
from crossover_jax.trainer.task import by_name
from crossover_jax.trainer.tasks.roles import with_roles
from crossover_jax.trainer.tasks.variables import first_variables
from tests.cases import slow_except
from tests.oracles import assert_first_muon_step
from tests.trainer.helpers import sigterm_at
from tests.trainer.planning.test_fitting import ONE_DEVICE, resolved
from tests.trainer.run.small import train
from tests.trainer.tasks.model_table import MODELS, RATE, TRAIN
from tests.trainer.tasks.test_plain_loops import config_of, set_up

MATRIX, HEAD, TABLE = ((kind, (0,), (1,)) for kind in ("matrix", "head", "table"))
STACK, FILTER = ("matrix", (1,), (2,)), ("matrix", (0, 1, 2), (3,))
ONE_LAYER = {"kernel": HEAD}
TWO_LAYERS = {"layers/0/kernel": MATRIX, "layers/3/kernel": HEAD}
ADAPTERS = dict.fromkeys(["layers/lora/lora_a", "layers/lora/lora_b"], ("matrix", (0,), (2,)))
TABLES = {  # all other leaves are elementwise
    **dict.fromkeys(["clipped weights", "projected weights", "meta-learning"], ONE_LAYER),
    **dict.fromkeys(["rank in the batch", "infinite metric"], ONE_LAYER),
    **{name: {"layer_instance/kernel": HEAD} for name in ("spectral norm", "weight norm")},
    **dict.fromkeys(["dropout turned off", "frozen batch norm", "synchronized batch norm", "counters"], TWO_LAYERS),
    **dict.fromkeys(["codebook", "codebook over a mapped axis", "running minimum", "sown penalty"], TWO_LAYERS),
    **dict.fromkeys(["gradient reversal", "gradient penalty", "complex filter"], TWO_LAYERS),
    **dict.fromkeys(["scanned adapters", "rematerialized adapters"], ADAPTERS),
    "target network": {"online/kernel": HEAD},
    "masked attention": {
        **{f"attention/{name}/kernel": ("matrix", (0,), (1, 2)) for name in ("query", "key", "value")},
        "attention/out/kernel": ("matrix", (0, 1), (2,)),
        "embed/embedding": TABLE,
    },
    "in-batch negatives": {"left/kernel": HEAD, "right/kernel": HEAD},
    "lstm": {f"cell/{name}/kernel": MATRIX for name in ("hf", "hg", "hi", "ho", "if_", "ig", "ii", "io")},
    "convolution": {"layers/1/kernel": ("head", (0, 1, 2), (3,))},
    "frozen experts": {"head/kernel": HEAD},
    "callback": {"layers/1/kernel": HEAD},
    "ctc": {"embedding": TABLE},
    "complex fit": {},
    "linen": {"Dense_0/kernel": HEAD},
    "equinox": {"layers/0/weight": ("matrix", (1,), (0,)), "layers/1/weight": ("head", (1,), (0,))},
}
MUON = config_of(optimizer="muon", muon__version=2, muon__weight_decay=0.5)


def params_of(task):
    return jax.eval_shape(partial(first_variables, task, 0)).params


def renamed(task):
    """The same task, whose parameters have the names that would mislead most."""
    leaves, treedef = jax.tree.flatten(params_of(task))
    names = [f"{i:03}_{('embedding', 'head', 'norm', 'bias')[i % 4]}" for i in range(len(leaves))]

    def init(key):
        variables = first_variables(task, 0)
        return variables._replace(params=dict(zip(names, jax.tree.leaves(variables.params), strict=True)))

    def loss(variables, batch, **options):
        return task.loss(
            variables._replace(params=treedef.unflatten(map(variables.params.get, names))), batch, **options
        )

    return with_roles(dataclasses.replace(task, init=init, loss=loss, roles=None), MUON)


def assert_roles(task, table, *, steps=True):
    assert {name: role for name, role in task.roles.items() if role.kind != "elementwise"} == table
    assert list(renamed(task).roles.values()) == list(task.roles.values())
    if steps:
        assert_first_muon_step(optimizer_at(MUON, 0.1, task.roles), params_of(task), table, rate=0.1, weight_decay=0.5)


@pytest.mark.parametrize("name", MODELS)
def test_the_models_of_plain_loops(name):
    assert_roles(set_up(MODELS[name].task()), TABLES[name])


def assert_decay_as_by_names(task):
    expected = {
        name: x.ndim > 1 and not name.endswith(("norm", "bias", "scale"))
        for name, x in by_name(params_of(task)).items()
    }
    assert by_name(cj.decay_mask(task.roles)(params_of(task))) == expected


DECODER = {
    **{f"layers/{name}": ("matrix", (1,), (2, 3)) for name in ("query", "key", "value")},
    **{f"layers/{name}": STACK for name in ("gate", "up", "down")},
    "layers/out": ("matrix", (1, 2), (3,)),
    "embedding": TABLE,
    "head": HEAD,
}


@pytest.mark.parametrize("name", slow_except(models.MODELS, "mlp", "resnet8", "decoder"))
def test_our_models_decay_the_leaves_that_they_always_did(name):
    keys = {"config": "lm"} if name == "decoder" else {"model": name}
    task = tasks.make_task(resolved(ONE_DEVICE, **keys), with_data=False)
    kernels = {name: x for name, x in by_name(params_of(task)).items() if name.endswith("kernel")}
    table = {name: FILTER if x.ndim == 4 else MATRIX for name, x in kernels.items()} | {"fc/kernel": HEAD}
    assert_roles(task, DECODER if name == "decoder" else table, steps=name in ("decoder", "mlp", "resnet8"))
    assert_decay_as_by_names(task)


class Block(linen.Module):
    @linen.compact
    def __call__(self, x, _):
        experts = self.param("experts", linen.initializers.normal(), (2, 8, 8))
        return linen.Dense(8, name="upscale")(linen.LayerNorm()(x)) + (jnp.stack([x, -x]) @ experts).sum(0), None


class Misnamed(linen.Module):
    @linen.compact
    def __call__(self, tokens):
        x = sum(table(tokens[:, 0]) for table in [linen.Embed(8, 8, name=f"features_{i}") for i in range(2)])
        x += linen.DenseGeneral((2, 4), name="q_proj")(x).reshape(-1, 8)
        x += linen.DenseGeneral((3, 2, 4), name="qkv")(x).sum(1).reshape(-1, 8)
        for axis in (0, 1):
            scanned = linen.scan(Block, variable_axes={"params": axis}, split_rngs={"params": True}, length=3)
            x, _ = scanned(name=f"along_{axis}")(x, None)
        return linen.Dense(4, name="fc_mean")(x) * jnp.exp(linen.Dense(4, name="fc_logvar")(x))


def misnamed_task(**fields):
    return Task(
        init=lambda key: Misnamed().init(key, TRAIN["tokens"])["params"],
        loss=lambda variables, batch, **_: Misnamed().apply({"params": variables.params}, batch["tokens"]) ** 2,
        train_data=TRAIN,
        eval_data=TRAIN,
        **fields,
    )


def test_a_model_whose_names_mislead():
    table = {
        **{f"features_{i}/embedding": TABLE for i in range(2)},
        "q_proj/kernel": ("matrix", (0,), (1, 2)),
        "qkv/kernel": ("matrix", (0,), (1, 2, 3)),
        "along_0/upscale/kernel": STACK,
        "along_0/experts": ("matrix", (2,), (3,)),
        "along_1/upscale/kernel": ("matrix", (0,), (2,)),
        "along_1/experts": ("matrix", (2,), (3,)),
        "fc_mean/kernel": HEAD,
        "fc_logvar/kernel": HEAD,
    }
    assert_roles(set_up(misnamed_task()), table)


def test_the_task_and_then_the_config_overrule_leaves():
    task = misnamed_task(roles={"fc_*/kernel": "matrix", "q_proj/kernel": "elementwise"})
    roles = set_up(task, roles="fc_mean/kernel=table, qkv/kernel=matrix:0:2+-1").roles
    assert roles["fc_logvar/kernel"] == MATRIX
    assert roles["fc_mean/kernel"] == TABLE
    assert roles["q_proj/kernel"] == cj.Role("elementwise")
    assert roles["qkv/kernel"] == ("matrix", (0,), (2, 3))
    with pytest.raises(ValueError, match=r"`config\.roles` must have NAME=KIND"):
        set_up(task, roles="qkv:matrix")


def test_the_state_of_a_task_is_no_layer_and_its_frozen_weights_are():
    def loss(variables, batch, **_):
        hidden, last = (batch["x"] @ variables.params[name] for name in ("hidden", "last"))
        return jnp.tanh(hidden) @ variables.frozen["w"] + jnp.tanh(last) @ variables.state["w"]

    init = lambda key: Variables({"hidden": jnp.eye(4), "last": jnp.eye(4)}, {"w": jnp.eye(4)})
    frozen = {"w": np.eye(4, dtype=np.float32)}
    task = Task(init=init, loss=loss, frozen=frozen, train_data=TRAIN, eval_data=TRAIN)
    assert set_up(task).roles == {"hidden": MATRIX, "last": HEAD}


def test_a_stored_run_keeps_its_roles_until_it_may_change_them(tmp_path, capsys):
    def task(**fields):
        init = lambda key: {"first": jnp.eye(4), "last": jnp.eye(4)}
        loss = lambda variables, batch, **_: (batch["x"] @ variables.params["first"] @ variables.params["last"]) ** 2
        return Task(init=init, loss=loss, train_data=TRAIN, eval_data=TRAIN, **fields)

    def recorded():
        return checkpoints.read_metadata(tmp_path, checkpoints.steps(tmp_path)[-1])["model"]["roles"]["last"][0]

    keys = {"optimizer": "muon", "epochs": 2.0, "batch_size": 16}
    with pytest.raises(Preempted):
        train(tmp_path, task(roles={"last": "matrix"}), on_step=sigterm_at(2), **keys)
    state, _ = train(tmp_path, task(), **keys)
    assert "note: last keep the roles that this run began with" in capsys.readouterr().out
    assert recorded() == "matrix"
    assert optax.tree.get(state.algorithm, "trace")["last"].any()

    record = checkpoints.load_record(tmp_path, checkpoints.steps(tmp_path)[-1])
    for may_change, kind in [((), "matrix"), (["roles"], "head")]:
        config = restore_plan(make_request(MUON), read_stored_settings(record, may_change=may_change))
        assert with_roles(dataclasses.replace(set_up(task()), roles=None), config).roles["last"].kind == kind


def test_modules_of_nnx_and_equinox_are_read_as_they_are():
    rngs = nnx.Rngs(0)
    layers = nnx.Linear(4, 8, rngs=rngs), nnx.BatchNorm(8, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)
    model = nnx.Sequential(*layers, nnx.Linear(8, 2, rngs=rngs))
    roles = cj.weight_roles(lambda model, x: model(x).sum(), model, TRAIN["x"])
    assert {name: role for name, role in roles.items() if role.kind != "elementwise"} == TWO_LAYERS
    np.testing.assert_array_equal(layers[1].mean[...], 0)
    nnx.Optimizer(model, cj.muon(0.1, roles), wrt=nnx.Param).update(model, nnx.state(model, nnx.Param))

    network = eqx.nn.MLP(4, 2, 8, 1, key=jax.random.key(0))
    roles = cj.weight_roles(lambda model, x: jax.vmap(model)(x).sum(), network, TRAIN["x"])
    arrays = eqx.filter(network, eqx.is_array)
    assert_first_muon_step(cj.muon(0.1, roles), arrays, TABLES["equinox"], rate=0.1, weight_decay=0)


MISLEADING = {"upscale": cj.Role(*MATRIX), "q_proj": cj.Role("matrix", (0,), (1, 2)), "gains": cj.Role("elementwise")}


def misleading_tree():
    rng = np.random.default_rng(0)
    shapes = {"upscale": (4, 6), "q_proj": (6, 2, 3), "gains": (3, 4)}
    return {name: rng.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}


@pytest.mark.parametrize("name", ["sgd", "adamw", "gossip_adamw", "lars", "gossip_lars", "muon"])
def test_each_optimizer_decays_by_roles(name):
    config = config_of(optimizer=name, num_workers=1, **{f"{name}__weight_decay": 0.5})
    optimizer, params = make_optimizer(config, 10, roles=MISLEADING), misleading_tree()
    updates, _ = optimizer.update(jax.tree.map(np.zeros_like, params), optimizer.init(params), params)
    for leaf, update in updates.items():
        np.testing.assert_allclose(update, -RATE * 0.5 * (leaf != "gains") * params[leaf], atol=1e-6, err_msg=leaf)


def test_the_isotropic_step_takes_matrices_by_roles():
    keys = {"every": 1, "isotropic": True, "momentum": 0.0}
    config = config_of(algorithm="diloco", num_workers=1, **{f"diloco__{key}": value for key, value in keys.items()})
    grads = misleading_tree()
    zeros = jax.tree.map(np.zeros_like, grads)
    algorithm = make_algorithm(config, optax.sgd(1.0), zeros, task=misnamed_task(roles=MISLEADING))
    step = cj.per_worker(lambda x: algorithm.update(grads, algorithm.init(x), x, 0)[0], 1)
    for name, leaf in step(cj.copies(zeros, 1)).items():
        left, values, right = np.linalg.svd(grads[name].reshape(len(grads[name]), -1), full_matrices=False)
        expected = grads[name] if name == "gains" else (values.mean() * left @ right).reshape(grads[name].shape)
        np.testing.assert_allclose(leaf[0], -expected, atol=1e-4, err_msg=name)
