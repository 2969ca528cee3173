"""NCCL starts collectives in the order of their launches. So none that compute needs may follow a queued message."""

import dataclasses
import re

import jax
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends import gpus
from crossover_jax.costs.overlap import Overlap, overlap
from tests.backends import test_gpu_overlap as toy
from tests.cases import slow_except
from tests.gpus import gpu_devices
from tests.launches import (
    advice_with_overlap,
    collectives_that_messages_need,
    compile_and_read_launches,
    hides_its_only_message,
)

pytestmark = [pytest.mark.gpus, pytest.mark.full_compilation]
IN_CI = ("6: crossover_adamw(lr)", "2: crossover_adamw(lr)")


@pytest.fixture
def compile_step(tmp_path, monkeypatch):
    def compile_step(algorithm, num_workers):
        monkeypatch.setitem(toy.ALGORITHMS, "chosen", lambda n: algorithm)
        mesh = Mesh(np.reshape(gpu_devices(f"h100:{num_workers}x2"), (num_workers, 2)), ("worker", "fsdp"))
        step, shapes = toy.program("chosen", mesh, 512)
        options = {"xla_gpu_enable_triton_gemm": False}
        compiled, launches = compile_and_read_launches(step.lower(*shapes), tmp_path, options)
        return launches, overlap(compiled.as_text(), mesh)

    return compile_step


@pytest.mark.parametrize(
    "advice",
    [
        pytest.param(advice, id=name, marks=() if name in IN_CI else pytest.mark.slow)
        for num_workers in (2, 6, 32)
        for name, advice in advice_with_overlap(num_workers).items()
    ],
)
def test_each_line_of_advice_has_one_message_in_flight(advice, compile_step):
    whole = dataclasses.replace(advice, reference=None)  # test_launch_order_at_size.py has the reference's all-reduce
    launches, reported = compile_step(cj.advised(toy.ADAM, whole, specs=toy.SPECS), advice.num_workers)
    assert hides_its_only_message(launches, has_mean=advice.rank != 0), launches
    if advice.rank == 0:
        assert reported == Overlap(share=1.0, messages=1, dependent=0, least_share=1.0, byte_share=1.0)
    assert (reported.share, reported.messages, reported.queued) == (1.0, 1 if advice.rank == 0 else 3, 0)


WITH_A_NORM = {
    "predicted": lambda specs: cj.crossover_sgd(toy.ADAM, 4, overlap=True, specs=specs),
    "predicted deltas": lambda specs: cj.crossover_sgd(toy.ADAM, 4, overlap=True, relative=True, specs=specs),
    "weights": lambda specs: cj.mix_during(toy.ADAM, cj.crossover(4, specs=specs)),
    "deltas": lambda specs: cj.mix_relative(toy.ADAM, cj.crossover(4, wire="int8", specs=specs), overlap=True),
    "diloco": lambda specs: cj.diloco(toy.ADAM, stream=True, specs=specs),
}


@pytest.mark.skipif(jax.__version_info__ < (0, 12, 1), reason="an older partitioner shards the leaf all the same")
@pytest.mark.parametrize("name", slow_except(WITH_A_NORM, "predicted deltas"))
def test_a_replicated_leaf_is_not_gathered_for_the_message(name):
    """XLA would combine that all-gather with the batch's, and send the message after the gradient."""
    mesh = Mesh(np.reshape(gpu_devices("h100:4x2"), (4, 2)), ("worker", "fsdp"))
    specs = {"scale": P(), "head": P("fsdp")}
    params = {"scale": jax.ShapeDtypeStruct((512,), "float32"), "head": jax.ShapeDtypeStruct((512, 64), "float32")}
    algorithm = WITH_A_NORM[name](specs)
    state = params, jax.eval_shape(algorithm.init, params)
    state_specs = specs, cj.state_specs(state[1], params, specs)

    def train_step(state, x, t):
        params, optimizer_state = state
        grads = jax.grad(lambda params: ((x * params["scale"][None]) @ params["head"]).var())(params)
        return algorithm.update(grads, optimizer_state, params, t)

    step = cj.per_worker(train_step, mesh, "t", out_specs=state_specs)
    batch = cj.abstract_copies(jax.ShapeDtypeStruct((8, 512), "float32"), mesh)
    t = jax.ShapeDtypeStruct((), "int32", sharding=NamedSharding(mesh, P()))
    lowered = step.lower(cj.abstract_copies(state, mesh, specs=state_specs), batch, t)
    assert collectives_that_messages_need(lowered.compile({"xla_gpu_enable_triton_gemm": False}).as_text()) == []


def test_separate_permutes_are_warned_of_and_only_the_last_counts_as_hidden(compile_step):
    algorithm = cj.crossover_sgd(toy.ADAM, 8, overlap=True, all_pairs=False, specs=toy.SPECS)
    with pytest.warns(UserWarning, match="overlaps 3 collectives.*all_pairs=True"):
        launches, reported = compile_step(algorithm, 8)
    assert not hides_its_only_message(launches)
    assert launches.partition("m")[0].count("s") == 3
    assert (reported.queued, reported.byte_share) == (2, pytest.approx(1 / 3))


def test_a_permute_of_the_model_waits_for_one_of_the_exchange(compile_step, monkeypatch):
    def pass_on(x):
        return lax.ppermute(x, "fsdp", [(0, 1), (1, 0)])

    def loss(params, x, plain_loss=toy.loss):
        specs = {"in_specs": P(None, "fsdp"), "out_specs": P(None, "fsdp")}
        return plain_loss(params, jax.shard_map(pass_on, axis_names={"fsdp"}, check_vma=False, **specs)(x))

    monkeypatch.setattr(toy, "loss", loss)
    _, reported = compile_step(cj.crossover_sgd(toy.ADAM, 2, overlap=True, specs=toy.SPECS), 2)
    assert (reported.own_permutes, reported.queued, reported.byte_share) == (1, 1, 0)


@pytest.mark.parametrize("case", slow_except(["fsdp", "two dtypes", "replicated", "explicit", "own jit"], "fsdp"))
def test_an_unchanged_optax_loop_has_one_message_in_flight(case, tmp_path):
    axis_types = (AxisType.Explicit if case == "explicit" else AxisType.Auto,) * 2
    mesh = Mesh(np.reshape(gpu_devices("h100:12x2"), (12, 2)), ("worker", "fsdp"), axis_types=axis_types)
    specs = dict.fromkeys(toy.SPECS, P()) if case == "replicated" else toy.SPECS
    params = {
        "layers": jax.ShapeDtypeStruct((4, 510, 510), "float32"),
        "head": jax.ShapeDtypeStruct((510, 30), "bfloat16" if case == "two dtypes" else "float32"),
    }
    tx = optax.chain(cj.clip_by_global_norm(1.0), cj.crossover_adamw(1e-3, specs=specs))
    state = params, jax.eval_shape(tx.init, params)
    state_specs = specs, cj.state_specs(state[1], params, specs)
    loss = toy.loss
    if case == "explicit":
        loss = jax.sharding.auto_axes(loss, axes="fsdp", out_sharding=P())

    def train_step(state, x):
        params, opt_state = state
        value, grads = jax.value_and_grad(loss)(params, x)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), value

    step = cj.per_worker(train_step, mesh, out_specs=(state_specs, None))
    if case == "own jit":
        step = jax.jit(step, compiler_options=gpus.compiler_options(mesh))
    batch = cj.abstract_copies(jax.ShapeDtypeStruct((1024, 510), "float32"), mesh, specs=P("fsdp"))
    lowered = step.lower(cj.abstract_copies(state, mesh, specs=state_specs), batch)
    compiled, launches = compile_and_read_launches(lowered, tmp_path, {"xla_gpu_enable_triton_gemm": False})
    assert re.fullmatch("c*s[cm]*e[cm]*", launches), launches
    reported = overlap(compiled.as_text(), mesh)
    # Beside gossip: its all-reduce, and that of clipping unless XLA has combined the two.
    assert (reported.share, reported.messages in (2, 3)) == (1.0, True)
    assert reported.queued == 0
