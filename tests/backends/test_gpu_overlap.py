"""Compiled for GPUs, an overlapped exchange is in flight while the gradient is computed, and changes no value."""

import dataclasses
import itertools
import re
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends import gpus
from crossover_jax.costs import plan
from crossover_jax.costs.compiled import in_flight, traffic
from crossover_jax.costs.overlap import Overlap, overlap
from crossover_jax.workers import step as workers
from tests.gpus import gpu_devices

SPECS = {"layers": P(None, "fsdp"), "head": P("fsdp")}
ADAM = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
ALGORITHMS = {
    "float32": lambda n: cj.mix_during(ADAM, cj.crossover(n, specs=SPECS)),
    "int4": lambda n: cj.mix_relative(ADAM, cj.crossover(n, wire="int4", stream=4, specs=SPECS), overlap=True),
    "outer": lambda n: cj.outer(ADAM, optax.sgd(0.7), cj.crossover(n, specs=SPECS), 4, overlap=True),
    "streamed": lambda n: cj.diloco(ADAM, stream=True, specs=SPECS),
    "accumulated": lambda n: cj.diloco(optax.MultiSteps(ADAM, 4).gradient_transformation(), stream=True, specs=SPECS),
    "after": lambda n: cj.mix_after(ADAM, cj.crossover(n, specs=SPECS)),
}


def loss(params, x):
    def layer(x, weight):
        return jnp.tanh(x @ lax.with_sharding_constraint(weight, P())), None

    x, _ = lax.scan(layer, x, params["layers"])
    return jnp.square(x @ params["head"]).mean()


def program(name, mesh, width):
    """The step of scanned layers with FSDP, and the shapes of its arguments. Outer steps come as a period."""
    algorithm = ALGORITHMS[name](mesh.shape["worker"])
    params = jax.eval_shape(lambda: {"layers": jnp.zeros((4, width, width)), "head": jnp.zeros((width, width))})
    state = jax.eval_shape(algorithm.init, params)
    specs = (SPECS, cj.state_specs(state, params, SPECS))

    def step(carry, x, t):
        params, state = carry
        grads = lax.map(lambda part: jax.grad(loss)(params, part), jnp.stack([x, x + 1]))  # two micro-batches
        return algorithm.update(jax.tree.map(lambda g: g.mean(0), grads), state, params, t), ()

    whole = cj.period(step, 4) if name == "outer" else step
    return cj.per_worker(whole, mesh, replicated=2, out_specs=(specs, None)), (
        cj.abstract_copies((params, state), mesh, specs=specs),
        cj.abstract_copies(jax.ShapeDtypeStruct((4, 2 * width, width), "float32"), mesh, specs=P(None, "fsdp")),
        jax.ShapeDtypeStruct((), "int32", sharding=NamedSharding(mesh, P())),
    )


def compiled_for(name, card, num_workers):
    mesh = Mesh(np.reshape(gpu_devices(f"{card}:{num_workers}x2"), (num_workers, 2)), ("worker", "fsdp"))
    step, shapes = program(name, mesh, 512)
    return step.lower(*shapes).compile({"xla_gpu_enable_triton_gemm": False}).as_text(), mesh


@pytest.mark.gpus
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    ("name", "card", "num_workers"),
    [
        ("int4", "h100", 3),
        pytest.param("float32", "h100", 2, marks=pytest.mark.slow),
        pytest.param("int4", "a100", 8, marks=pytest.mark.slow),
        pytest.param("outer", "h100", 2, marks=pytest.mark.slow),
    ],
)
def test_every_message_is_in_flight_during_the_gradient_on_a_stream_of_its_own(name, card, num_workers):
    text, mesh = compiled_for(name, card, num_workers)
    assert overlap(text, mesh) == Overlap(share=1.0, messages=1, dependent=0, least_share=1.0, byte_share=1.0)
    annotated = re.findall(r' ([a-z\-]+)-start\(.*_xla_stream_annotation="1"', text)
    assert annotated == ["collective-permute" if num_workers == 2 else "all-to-all"]


@pytest.mark.gpus
@pytest.mark.full_compilation
@pytest.mark.parametrize("name", ["streamed", pytest.param("accumulated", marks=pytest.mark.slow)])
def test_both_hops_of_streamed_outer_steps_are_in_flight_during_the_gradient(name, monkeypatch):
    monkeypatch.setitem(SPECS, "head", P())  # the devices of a worker gather such a leaf after the exchange
    text, mesh = compiled_for(name, "h100", 4)
    assert overlap(text, mesh) == Overlap(share=1.0, messages=1, dependent=0, least_share=1.0, byte_share=1.0)
    annotated = re.findall(r' ([a-z\-]+)-start\(.*_xla_stream_annotation="1"', text)
    assert annotated == ["all-to-all"]
    row = (
        (4 * 512 * 512 // 2 + 512 * 512 // 2) / 20 / 4 * (2 / 8)
    )  # a device's values, of a segment and an owner, in int2
    assert 1 < in_flight(text) / ((4 + 4 + 4 + 4) * row) < 1.1  # out and in of both hops, and their scales
    assert " conditional(" not in text


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    ("rate", "share"), [(0.1, 0.25), (lambda count: 0.1 * (count % 4 == 3), 0.4)], ids=["steady", "three more segments"]
)
def test_streamed_outer_steps_need_a_small_share_of_a_model_in_temporaries(rate, share):
    mesh = Mesh(np.reshape(gpu_devices("h100:8x8"), (8, 8)), ("worker", "fsdp"))
    params = jax.eval_shape(lambda: {"layers": jnp.zeros((32, 14336, 4096)), "head": jnp.zeros((128256, 4096))})
    algorithm = cj.diloco(optax.sgd(rate), stream=True, specs=SPECS)
    state = jax.eval_shape(algorithm.init, params)
    specs = (SPECS, cj.state_specs(state, params, SPECS))
    step = cj.per_worker(lambda s, grads, t: algorithm.update(grads, s[1], s[0], t), mesh, "t", out_specs=specs)
    arguments = cj.abstract_copies((params, state), mesh, specs=specs), cj.abstract_copies(params, mesh, specs=SPECS)
    compiled = step.lower(*arguments, jax.ShapeDtypeStruct((), "int32", sharding=NamedSharding(mesh, P()))).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < share * 4 * sum(x.size for x in params.values()) / 8


@pytest.mark.gpus
@pytest.mark.full_compilation
def test_an_exchange_after_the_step_waits_for_the_gradient_and_gets_no_options(monkeypatch):
    monkeypatch.setattr(gpus, "OPTIONS", {"no_such_option": True})
    monkeypatch.setattr(gpus, "_is_known_option", lambda *_: True)
    assert overlap(*compiled_for("after", "h100", 2)) == Overlap(share=0.0, messages=1, dependent=1, least_share=0.0)


def test_an_option_that_xla_has_dropped_is_left_out_with_a_warning(monkeypatch):
    known = dict(gpus.OPTIONS)
    monkeypatch.setitem(gpus.OPTIONS, "xla_gpu_dropped_option", True)
    mesh = types.SimpleNamespace(devices=np.array([types.SimpleNamespace(platform="gpu")]))
    with pytest.warns(UserWarning, match="refuses the compiler option xla_gpu_dropped_option"):
        assert gpus.compiler_options(mesh) == known


NUM_PARAMS, SHAPES = 5 * 512 * 512, [(4, 512, 512), (512, 512)]


def lines_of_advice():
    """Each with the slowest link on which four workers get it, for 1 s of compute. Outer steps have one period."""
    lines = {}
    for from_scratch, can_overlap in itertools.product((False, True), repeat=2):
        for rate in np.geomspace(100, 0.01, 100) * 4 * NUM_PARAMS:
            link = plan.Link(rate, 0.0)
            options = {"overlap": can_overlap, "from_scratch": from_scratch, "shapes": SHAPES}
            advice = plan.recommend(NUM_PARAMS, 4, 1.0, link, **options)
            may_hide = advice.exchange.overlap or (advice.exchange.kind == "diloco" and advice.exchange.stream > 1)
            is_hidden_in_part = may_hide and advice.step > 1  # by a lack of compute, not by the schedule
            if not is_hidden_in_part:
                lines[re.sub(r"every=\d+", "every", advice.take)] = advice, rate
    # Only pure gossip of many workers gets several rounds, whose time does not depend on their number.
    rate = 4 * NUM_PARAMS
    pure = {"rank": 0, "int8_allreduce": False, "overlap": False, "from_scratch": True}
    for_many = plan.recommend(NUM_PARAMS, plan.MANY, 1.0, plan.Link(rate, 0.0), **pure)
    lines["three rounds"] = for_many._replace(exchange=dataclasses.replace(for_many.exchange, num_workers=4)), rate
    for name, line in lines.items():
        is_in_ci = name.endswith(("overlap=True, stream=2))", "three rounds", 'allreduce_sgd(opt, wire="bfloat16")'))
        yield pytest.param(*line, id=name, marks=() if is_in_ci else pytest.mark.slow)


@pytest.mark.gpus
@pytest.mark.full_compilation
@pytest.mark.parametrize(("advice", "rate"), list(lines_of_advice()))
def test_the_plan_hides_the_bytes_that_the_schedule_hides(advice, rate, monkeypatch):
    optimizer = cj.gossip_adamw(1e-3, 4) if advice.exchange.shares_moment else ADAM  # the plan counts its all-reduce
    monkeypatch.setitem(ALGORITHMS, "advised", lambda n: cj.advised(optimizer, advice, specs=SPECS))
    text, mesh = compiled_for("advised", "h100", 4)
    period = 1 if advice.exchange.overlap else advice.exchange.every
    sent = sum(kind.bytes_per_worker for kind in traffic(text, mesh)) / period
    planned = plan.sent_in_a_run(NUM_PARAMS, advice, period, 1)["exchange"] / period
    planned_hidden = planned - (advice.step - 1) * rate
    assert planned == pytest.approx(sent, rel=0.1)
    assert planned_hidden == pytest.approx(overlap(text, mesh).byte_share * sent, abs=0.1 * sent)
    assert (" conditional(" in text) == (period > 1)


@pytest.mark.parametrize(
    "name", ["float32", "streamed", *(pytest.param(name, marks=pytest.mark.slow) for name in ("int4", "outer"))]
)
def test_the_program_for_gpus_gives_the_same_values_also_inside_a_jit_and_with_a_nan(name, monkeypatch):
    mesh = cj.make_mesh(2, {"fsdp": 2}, devices=jax.devices()[:4])

    def run(wrap):
        step, shapes = program(name, mesh, 8)
        rng = np.random.default_rng(0)
        state, batch, t = jax.tree.map(lambda x: rng.random(x.shape).astype(x.dtype), shapes)
        batch[1] = np.nan
        state = state[0], jax.tree.map(lambda x: x[[0, 0]], state[1])  # workers share φ and references
        t = np.int32(5) if name == "streamed" else t  # its first steps have nothing under way
        arguments = jax.tree.map(lambda x, like: jax.device_put(x, like.sharding), (state, batch, t), shapes)
        return jax.device_get(wrap(step)(*arguments))

    expected = run(lambda step: step)
    monkeypatch.setattr(gpus, "_is_tracing_for_gpus", lambda: True)
    monkeypatch.setattr(workers, "compiler_options", lambda mesh: gpus.OPTIONS)
    for wrap in (lambda step: step, jax.jit):
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), run(wrap), expected)


SCHEDULE = """
%body (p: f32[]) -> f32[] {
  %product = f32[] custom-call(%p), custom_call_target="__cublas$gemm"
}

ENTRY %main (x: f32[]) -> f32[] {
  %inside = (f32[8], f32[8]) collective-permute-start(%x), source_target_pairs={{0,1},{1,0}}
  %first = f32[] dot(%x, %x)
  %early = (f32[8], f32[8]) collective-permute-start(%x), source_target_pairs={{0,2},{2,0}}
  %loop = f32[] while(%first), body=%body, backend_config={"known_trip_count":{"n":"7"}}
  %late = (f32[24], f32[24]) collective-permute-start(%loop), source_target_pairs={{0,2},{2,0}}
  %second = f32[] dot(%x, %x)
  %a = f32[8] collective-permute-done(%early)
  %b = f32[24] collective-permute-done(%late)
  %third = f32[] dot(%x, %x)
  %c = f32[8] collective-permute-done(%inside)
}
"""


def test_loops_count_as_often_as_they_run_and_messages_inside_a_worker_not_at_all():
    mesh = cj.make_mesh(2, {"fsdp": 2}, devices=jax.devices()[:4])
    assert overlap(SCHEDULE, mesh) == pytest.approx(
        Overlap(share=0.8, messages=2, dependent=1, least_share=0.1, byte_share=(8 * 0.8 + 24 * 0.1) / 32)
    )
