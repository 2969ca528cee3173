"""The public functions and the named algorithms give the same on every kind of mesh, for as many operations."""

import contextlib
import functools
import os
import subprocess
import sys
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental.multihost_utils import process_allgather
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends.auto_axes import REFUSAL

RNG = np.random.default_rng(0)
PARAMS = {name: RNG.normal(size=(size, 64)).astype("f4") / 8 for name, size in (("table", 16), ("kernel", 64))}
TOKENS = RNG.integers(16, size=(256, 4), dtype=np.int32)
ROLES = {"table": cj.Role("table", (0,), (1,)), "kernel": cj.Role("matrix", (0,), (1,))}
SGD = optax.sgd(0.1, momentum=0.9)
ALGORITHMS = {
    "crossover": lambda **specs: cj.crossover_sgd(SGD, 2, **specs),
    "overlapped": lambda **specs: cj.crossover_sgd(cj.gossip_adamw(1e-3, 2), 2, overlap=True, relative=True, **specs),
    "paper": lambda **specs: cj.crossover_sgd_paper(cj.gossip_lars(1.0, 2), 2, cj.by_size(2), pool_size=2, **specs),
    "phases": lambda **specs: cj.crossover_sgd_phases(cj.lars(1.0), 2, **specs),
    "multi_gossip": lambda **specs: cj.mix_after(SGD, cj.multi_gossip(2, **specs)),
    "allreduce": lambda **specs: cj.allreduce_sgd(cj.muon(1e-3, ROLES), **specs),
    "bfloat16": lambda **specs: cj.allreduce_sgd(SGD, wire="bfloat16", **specs),
    "sgp": lambda **specs: cj.sgp(SGD, 2, **specs),
    "d_psgd": lambda **specs: cj.d_psgd(SGD, 2, **specs),
    "local_sgd": lambda **specs: cj.local_sgd(SGD, 2, **specs),
    "outer": lambda **specs: cj.outer(SGD, SGD, cj.crossover(2, **specs), 2),
    "diloco": lambda **specs: cj.diloco(SGD, every=2, **specs),
    "streamed": lambda **specs: cj.diloco(SGD, every=8, stream=True, **specs),
}
# The spec of the kernel, and the `out_sharding` of the lookup.
MODELS = {
    "plain": (P(), None),
    "annotated": (P(None, "model"), None),
    "out_sharding": (P(None, "model"), P("batch")),
    "fsdp": (P("batch", "model"), P("batch")),
    "one device": (P(None, "model"), P("batch")),
    "no tensor parallelism": (P(None, "model"), None),
}
SHAPES = {"one device": (2, 1, 1), "no tensor parallelism": (2, 2, 1)}  # types name axes of size 1 too


def on_host(tree):
    tree = jax.tree.map(lambda x: jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x, tree)
    with jax.set_mesh(None):
        return jax.tree.map(lambda x: np.array(x) if x.is_fully_addressable else process_allgather(x, tiled=True), tree)


@functools.cache
def results(name, model, kind, is_set):
    """What all functions that take a state return, and a device's operations in a step."""
    shape = SHAPES.get(model, (2, 2, 2))
    mesh = jax.make_mesh(
        shape, ("worker", "batch", "model"), (AxisType[kind],) * 3, devices=jax.devices()[: np.prod(shape)]
    )
    kernel_spec, out_sharding = MODELS[model]
    specs = {"table": P(), "kernel": kernel_spec}
    tx = cj.as_optax(ALGORITHMS[name](specs=specs))

    def loss(params, x):
        embedded = params["table"].at[x].get(out_sharding=out_sharding if kind == "Explicit" else None)
        return jnp.square(embedded @ params["kernel"] - 1).mean()

    def train_step(state, x):
        updates, opt_state = tx.update(jax.grad(loss)(state[0], x), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state, jax.random.fold_in(state[2], 0)

    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        first = PARAMS, tx.init(PARAMS), jax.random.key(0)
        specs = specs, cj.state_specs(first[1], PARAMS, specs), P()
        state = cj.copies(first, mesh, specs=specs)
        cj.check_copies(state)
        step = cj.per_worker(train_step, mesh, split=["x"], out_specs=specs)
        state = jax.block_until_ready(step(state, TOKENS))
        state = *cj.load_weights(*state[:2], {"kernel": -PARAMS["kernel"]}), state[2]
        for _ in range(2):
            state = jax.block_until_ready(step(jax.tree.map(jnp.copy, state), TOKENS))
        compiled = step.lower(cj.abstract_copies(first, mesh, specs=specs), TOKENS).compile()
        functions = [
            cj.mean_over_workers,
            functools.partial(cj.one_worker, i=1),
            functools.partial(cj.resize, matrix=cj.overlap_matrix(2, 3)),
            lambda state: cj.consensus_distance(state[0]),
            lambda state: cj.load_weights(*state[:2], PARAMS),
        ]
        values = [on_host(function(state)) for function in functions]
        values.append(on_host(jax.jit(lambda state: [function(state) for function in functions])(state)))
        outlier = cj.per_worker(optax.tree.scale, mesh, donate=False, out_specs=specs[0])(
            np.float32([1, np.nan]), state[0]
        )
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            for params in (state[0], outlier):
                values.append(on_host(jax.jit(lambda model: model["kernel"] + 1)(cj.final_model(params, state[1]))))
        return values, compiled.cost_analysis()["flops"]


def compare(name, model, kind, is_set):
    expected, operations = results(name, model, "Auto", False)
    values, own_operations = results(name, model, kind, is_set)
    # A value in a thousand may be rounded to the next of a wire.
    jax.tree.map(lambda x, y: np.testing.assert_allclose(np.float64(x), np.float64(y), atol=2e-3), values, expected)
    assert own_operations == pytest.approx(operations, rel=0.05)


IN_CI = [("diloco", "annotated", "Explicit", True), ("overlapped", "out_sharding", "Explicit", True)]
TABLE = [
    *((name, model, "Explicit", True) for name, model in zip(ALGORITHMS, [*MODELS][::-1] * 4, strict=False)),
    *(("streamed", model, "Explicit", False) for model in MODELS),
    *(
        (name, model, kind, is_set)
        for name, model, *_ in IN_CI
        for kind, is_set in (("Auto", True), ("Explicit", False))
    ),
]


@pytest.mark.parametrize(
    "case",
    [
        *IN_CI,
        ("crossover", "one device", "Explicit", True),
        *(pytest.param(case, marks=pytest.mark.slow) for case in TABLE if case not in IN_CI),
    ],
    ids=str,
)
def test_every_kind_of_mesh_gives_what_automatic_axes_give(case):
    compare(*case)


TWO_PROCESSES = """
import sys, jax, numpy as np
jax.config.update("jax_disable_most_optimizations", True)
jax.config.update("jax_traceback_in_locations_limit", 0)
jax.distributed.initialize(f"127.0.0.1:{sys.argv[1]}", 2, int(sys.argv[2]), cluster_detection_method="deactivate")
from tests.workers.test_explicit_axes import IN_CI, compare, results
for name, model, kind, _ in IN_CI:
    compare(name, model, kind, True)
    compare(name, model, kind, False)
np.save(sys.argv[3], results(*IN_CI[0])[0][-2])
"""


@pytest.mark.slow
def test_so_do_two_processes(tmp_path):
    from crossover_jax.trainer.launch.job import free_port

    port, environment = str(free_port()), os.environ | {"JAX_NUM_CPU_DEVICES": "4", "JAX_PLATFORMS": "cpu"}
    commands = [[sys.executable, "-c", TWO_PROCESSES, port, i, tmp_path / i] for i in "01"]
    processes = [subprocess.Popen(command, env=environment) for command in commands]
    try:
        assert [process.wait(500) for process in processes] == [0, 0]
    finally:
        for process in processes:
            process.kill()
    np.testing.assert_allclose(np.load(tmp_path / "0.npy"), results(*IN_CI[0])[0][-2], atol=1e-5)


def test_under_the_first_line_of_flax_s_tutorials_the_model_can_be_read():
    with jax.set_mesh(mesh := jax.make_mesh((4,), ("worker",), devices=jax.devices()[:4])):
        np.testing.assert_array_equal(cj.final_model(cj.copies(jnp.ones(3), mesh), ()) * jnp.ones(3), np.ones(3))


@pytest.mark.parametrize("out_sharding", [None, P("batch")], ids=str)
def test_an_embedding_of_nnx_before_an_annotated_layer_computes_only_its_devices_examples(out_sharding):
    nnx = pytest.importorskip("flax.nnx")

    def gradients_and_operations(kind, out_sharding):
        mesh = jax.make_mesh((2, 2, 1), ("worker", "batch", "model"), (kind,) * 3, devices=jax.devices()[:4])
        loss = lambda model, x: jnp.square(model[1](model[0](x, out_sharding=out_sharding))).mean()
        with jax.set_mesh(mesh):
            rngs, annotation = nnx.Rngs(0), {"out_sharding": P(None, "model")}
            model = nnx.Embed(16, 64, rngs=rngs), nnx.Linear(64, 64, kernel_metadata=annotation, rngs=rngs)
            arguments = (
                cj.copies(model, mesh, specs=nnx.get_partition_spec(model)),
                jax.device_put(TOKENS[:64], P("batch")),
            )
            step = cj.per_worker(jax.grad(loss), mesh, split=["x"], donate=False).lower(*arguments).compile()
            return np.concatenate(jax.tree.leaves(step(*arguments)), axis=None), step.cost_analysis()["flops"]

    original = jax.sharding.auto_axes
    gradients, operations = gradients_and_operations(AxisType.Explicit, out_sharding)
    expected, expected_operations = gradients_and_operations(AxisType.Auto, None)
    np.testing.assert_allclose(gradients, expected, atol=1e-7)
    assert operations == pytest.approx(expected_operations, rel=0.05)
    assert jax.sharding.auto_axes is original


def test_jax_refuses_auto_axes_inside_shard_map():
    """Once all supported versions allow it, backends/auto_axes.py can go."""
    mesh = jax.make_mesh((1, 1), ("worker", "batch"), devices=jax.devices()[:1])
    identity = jax.sharding.auto_axes(lambda x: x, out_sharding=P())
    with jax.set_mesh(mesh), pytest.raises(NotImplementedError, match=REFUSAL):
        jax.jit(jax.shard_map(identity, out_specs=P(), axis_names={"worker"}))(1.0)
