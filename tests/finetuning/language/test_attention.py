"""Every attention kernel gives what the whole matrix of scores does, on one device and inside a sharded worker."""

import dataclasses
import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.finetuning.models import architecture, attention, blockwise, fused, kernel_choice
from crossover_jax.finetuning.models.attention import Visible, attend
from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer.models import target
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.task import Variables
from crossover_jax.workers.mesh import SharedDevices
from tests.finetuning.language import tiny
from tests.finetuning.language.test_model import KEY, config_of, mean_loss

H100 = Target("gpu", 9.0)
LLAMA = architecture.read({"model_type": "llama", "hidden_size": 256, "num_attention_heads": 4}, "a test")
slow = partial(pytest.param, marks=pytest.mark.slow)


def plain(queries, keys, values, segments, *, scale, window):
    group = queries.shape[1] // keys.shape[1]
    distance = np.subtract.outer(*[np.arange(queries.shape[2])] * 2)[None]
    mask = (segments[:, :, None] == segments[:, None]) & (distance >= 0) & (distance < (window or np.inf))
    scores = jnp.where(mask[:, None], scale * queries @ keys.repeat(group, 1).mT, -jnp.inf)
    return jax.nn.softmax(scores) @ values.repeat(group, 1)


def inputs(length):
    """Of two workers with two rows each: queries, keys, values, the output's gradient and segments."""
    rng = np.random.default_rng(0)
    arrays = [rng.standard_normal((2, 2, heads, length, 8), np.float32) for heads in (4, 2, 2, 4)]
    ends = length * np.array([[[0.4, 0.7, 0.9], [0.1, 0.68, 1]], [[0.35, 1, 1], [0.5, 0.6, 0.7]]])
    segments = 1 + (np.arange(length)[:, None] >= ends[:, :, None]).sum(-1, dtype=np.int32)
    return *arrays, segments % 4


def with_gradients(function, workers, arrays):
    def step(arrays):
        *heads, output_grads, segments = arrays
        outputs, pullback = jax.vjp(jax.checkpoint(lambda *heads: function(*heads, segments)), *heads)
        return outputs, *pullback(output_grads)

    return jax.device_get(cj.per_worker(step, workers, donate=())(arrays))


def workers_of(layout):
    if layout == "shared":
        return cj.on_devices(4, jax.devices()[:2])
    return 2 if layout == "simulated" else cj.make_mesh(2, {"fsdp": 2, "tensor": 2}, devices=jax.devices()[:8])


@pytest.fixture
def on_cpu(monkeypatch):
    """Splash attention runs in the interpreter, and XLA stands in for cuDNN. Gives the arguments of cuDNN's calls."""
    calls = []
    original = jax.nn.dot_product_attention

    def stand_in(*arrays, implementation, **options):
        calls.append(options | {"implementation": implementation})
        return original(*arrays, implementation="xla", **options)

    monkeypatch.setattr(jax.nn, "dot_product_attention", stand_in)
    monkeypatch.setitem(attention.KERNELS, "splash", partial(fused.splash, interpret=True))
    kernel_choice.find_failure.cache_clear()
    yield calls
    kernel_choice.find_failure.cache_clear()


@pytest.mark.parametrize(
    ("kernel", "layout", "length", "window"),
    [
        ("blockwise", "simulated", 301, None),
        ("blockwise", "sharded", 512, 130),
        ("blockwise_gpu", "simulated", 301, 100),
        slow("blockwise_gpu", "sharded", 512, 130),
        slow("blockwise_gpu", "simulated", 301, None),
        ("splash", "sharded", 301, 50),
        ("cudnn", "simulated", 101, 20),
        slow("blockwise", "simulated", 1, None),
        slow("blockwise", "simulated", 700, 1),
        slow("splash", "simulated", 256, None),
        slow("cudnn", "sharded", 128, None),
    ],
)
def test_output_and_gradients_are_those_of_plain_attention(kernel, layout, length, window, on_cpu):
    def ours(queries, keys, values, segments):
        return attend(queries, keys, values, Visible(segments, window, None), 0.0, None, scale=0.3, kernel=kernel)

    results = with_gradients(ours, workers_of(layout), inputs(length))
    expected = with_gradients(partial(plain, scale=0.3, window=window), 2, inputs(length))
    jax.tree.map(partial(np.testing.assert_allclose, atol=2e-5, rtol=0), results, expected)
    assert bool(on_cpu) == (kernel == "cudnn")
    for call in on_cpu:
        assert (call["implementation"], call["is_causal"], call["mask"].shape[1:]) == ("cudnn", True, (1, 128, 128))


@pytest.mark.parametrize(("window", "second_document"), [(129, 0), (None, 128)])
def test_hidden_blocks_are_never_read(window, second_document):
    """A value of NaN would spoil any block that is computed and then masked."""
    ones = np.ones((1, 1, 512, 8), np.float32)
    values = ones.copy()
    values[:, :, :128] = values[:, :, 384:] = np.nan
    segments = 1 + (np.arange(512)[None] >= second_document)
    outputs = jax.jit(partial(blockwise.attend, scale=1.0, window=window))(ones, ones, values, segments)
    np.testing.assert_allclose(outputs[:, :, 256:384], 1, rtol=1e-5)


@pytest.mark.slow
def test_gpus_get_the_same_results_in_turns_of_several_blocks(monkeypatch):
    monkeypatch.setattr(blockwise, "MIN_BLOCK", 8)
    monkeypatch.setattr(blockwise, "MAX_BLOCK", 8)
    results, expected = (
        with_gradients(partial(function, scale=0.3, window=None), 2, inputs(301))
        for function in (attention.KERNELS["blockwise_gpu"], plain)
    )
    jax.tree.map(partial(np.testing.assert_allclose, atol=2e-5, rtol=0), results, expected)


def test_memory_is_linear_in_the_length():
    def temporary_bytes(length):
        gradient = jax.grad(lambda x: attend(x, x, x, Visible(None, None, None), 0.0, None).sum())
        compiled = jax.jit(gradient).lower(jax.ShapeDtypeStruct((1, 2, length, 64), np.float32)).compile()
        return compiled.memory_analysis().temp_size_in_bytes

    assert temporary_bytes(32_768) <= 8 * temporary_bytes(4096)


@pytest.mark.slow
def test_dropout_has_the_gradient_of_its_own_mask_however_it_is_sharded():
    def dropping(queries, keys, values, segments):
        return attend(queries, keys, values, Visible(segments, None, None), 0.3, KEY)

    *heads, output_grads, segments = inputs(200)
    results = with_gradients(dropping, 2, inputs(200))
    sharded = with_gradients(dropping, workers_of("sharded"), inputs(200))
    jax.tree.map(partial(np.testing.assert_allclose, atol=2e-5, rtol=0), sharded, results)
    forward = jax.jit(jax.vmap(dropping))
    for place, gradient in enumerate(results[1:]):
        ends = [[x + step * gradient if i == place else x for i, x in enumerate(heads)] for step in (1e-3, -1e-3)]
        change = (forward(*ends[0], segments) - forward(*ends[1], segments)) * output_grads
        assert change.sum() / 2e-3 == pytest.approx(np.square(gradient).sum(), rel=1e-3)


def model_gradient(workers, kernel, monkeypatch, **options):
    """A jitted function of all workers, with its arguments."""
    monkeypatch.setattr(kernel_choice, "choose", lambda *_, **__: kernel_choice.Choice(kernel))
    with target.planning(H100):
        task = language.make_task(config_of("decoder", num_layers=2, num_heads=2, **options), with_data=False)

    def step(batch):
        return jax.value_and_grad(lambda params: mean_loss(task, Variables(params), batch))(task.init(KEY).params)

    pairs = workers.num_workers // 2 if isinstance(workers, SharedDevices) else 1
    batch = jax.tree.map(lambda x: np.stack([x, x[::-1]] * pairs), tiny.make_packed_batch())
    return cj.per_worker(step, workers, donate=()), batch


@pytest.mark.slow
@pytest.mark.parametrize(("layout", "remat"), [("simulated", True), ("sharded", False)])
def test_a_models_loss_and_gradients_are_the_same_by_every_kernel(layout, remat, on_cpu, monkeypatch):
    def by(kernel, workers):
        step, batch = model_gradient(workers, kernel, monkeypatch, dtype="float32", remat=remat)
        return jax.device_get(step(batch))

    monkeypatch.setitem(attention.KERNELS, "plain", plain)
    expected = by("plain", 2)
    for kernel in ("blockwise", "splash", "cudnn"):
        jax.tree.map(partial(np.testing.assert_allclose, atol=1e-5, rtol=0), by(kernel, workers_of(layout)), expected)


@pytest.mark.parametrize("layout", ["sharded", slow("simulated")])
def test_splash_lowers_for_tpus(layout, monkeypatch):
    step, batch = model_gradient(workers_of(layout), "splash", monkeypatch)
    text = step.trace(batch).lower(lowering_platforms=("tpu",)).as_text()
    assert "tpu_custom_call" in text
    assert all(f"splash_mha_{phase}" in text for phase in ("fwd", "dq", "dkv"))


def test_the_blocks_of_splash_can_be_set(monkeypatch):
    step, batch = model_gradient(2, "splash", monkeypatch, splash_block=1024)
    batch = jax.tree.map(lambda x: np.resize(x, (*x.shape[:2], 2048)), batch)
    assert set(re.findall(r'"block_(?:q|kv)\w*": (\d+)', str(step.trace(batch).jaxpr))) == {"1024"}
    with pytest.raises(ValueError, match=r"splash_block` must be a power of two from 128 on, got 384"):
        model_gradient(2, "splash", monkeypatch, splash_block=384)


@pytest.mark.parametrize("layout", ["simulated", "shared", slow("sharded")])
def test_cudnn_lowers_for_gpus(layout, monkeypatch):
    step, batch = model_gradient(workers_of(layout), "cudnn", monkeypatch)
    text = step.trace(batch).lower(lowering_platforms=("cuda",)).as_text()
    assert "__cudnn$fmhaScaleBiasSoftmaxBackward" in text


@pytest.mark.parametrize(
    ("device", "changes", "kernel", "reason"),
    [
        (Target("cpu"), {}, "blockwise", ""),
        (Target("tpu"), {}, "splash", ""),
        (Target("tpu"), {"head_dim": 80}, "blockwise", "not 80"),
        (H100, {}, "cudnn", ""),
        (H100, {"head_dim": 256}, "cudnn", ""),
        (Target("gpu", 8.9), {"head_dim": 256}, "blockwise", "up to 128"),
        (Target("gpu", 7.5), {}, "blockwise", "compute capability"),
        (Target("gpu"), {}, "blockwise", "NVIDIA"),
        (H100, {"attention_dropout": 0.1}, "blockwise", "dropout"),
        (H100, {"dtype": "float32"}, "blockwise", "float32"),
        (H100, {"length": 32_768}, "blockwise", "mask"),
        (H100, {"is_present": False}, "cudnn", ""),
        (H100, {"is_present": False, "head_dim": 256}, "cudnn", ""),
    ],
)
def test_a_fused_kernel_is_chosen_where_it_serves(device, changes, kernel, reason, monkeypatch):
    monkeypatch.setattr(kernel_choice, "find_failure", lambda *_: None)
    fields = {"dtype": "bfloat16", "length": 2048, "is_present": True} | changes
    run = {name: fields.pop(name) for name in ("dtype", "length", "is_present")}
    choice = kernel_choice.choose("auto", dataclasses.replace(LLAMA, **fields), target=device, **run)
    assert choice.kernel == kernel
    assert reason in choice.reason


def test_a_jax_that_cannot_trace_cudnn_without_a_gpu_compiles_blockwise(monkeypatch):
    monkeypatch.delattr("jax._src.cudnn.fused_attention_stablehlo.check_cudnn_version")
    monkeypatch.setattr(kernel_choice, "_tracing_failure", kernel_choice._tracing_failure.__wrapped__)
    choice = kernel_choice.choose("auto", LLAMA, dtype="bfloat16", length=64, target=H100, is_present=False)
    assert choice.kernel == "blockwise"
    assert "without such a GPU (AttributeError" in choice.reason


def test_a_plan_for_this_machines_card_tries_the_kernel_as_the_run_will(monkeypatch):
    monkeypatch.setattr(Target, "of", lambda device: H100)
    for card, kernel in ((H100, "blockwise"), (Target("gpu", 8.0), "cudnn")):  # cuDNN fails on this CPU
        with target.planning(card):
            assert language.make_task(config_of("decoder", num_heads=2), with_data=False).model.kernel == kernel


def started_on(device, monkeypatch, capsys, **options):
    """The kernel of a task that takes this CPU for `device`, and what it printed."""
    monkeypatch.setattr(target, "current", lambda: device)
    config = config_of("decoder", num_heads=2, **options)
    config.dataset.sequence = 64
    task = language.language_task(config, train_data=tiny.make_packed_batch(), eval_data=tiny.make_packed_batch())
    return task.model.kernel, capsys.readouterr().out


def test_a_kernel_that_fails_on_the_device_is_replaced_unless_it_was_asked_for(monkeypatch, capsys):
    kernel, printed = started_on(H100, monkeypatch, capsys)
    assert kernel == "blockwise"
    assert "attention: blockwise, because cudnn fails on this device (" in printed
    with pytest.raises(ValueError, match="must be auto or blockwise, got cudnn, which fails on this device"):
        started_on(H100, monkeypatch, capsys, attention="cudnn")


@pytest.mark.parametrize("fault", [None, "output", slow("gradient by keys")])
def test_a_kernel_is_taken_only_if_its_results_are_right(fault, on_cpu, monkeypatch, capsys):
    def kernel(queries, keys, values, segments, **options):
        if fault == "output":
            segments = jnp.ones_like(segments)
        if fault == "gradient by keys":
            keys = jax.lax.stop_gradient(keys)
        return fused.cudnn(queries, keys, values, segments, **options)

    monkeypatch.setitem(attention.KERNELS, "cudnn", kernel)
    chosen, printed = started_on(H100, monkeypatch, capsys)
    assert chosen == ("blockwise" if fault else "cudnn")
    assert (f"its {fault} is off" if fault else "gave the blockwise results") in printed


@pytest.mark.slow
@pytest.mark.parametrize("ratio", [0.5, 2])
def test_a_slow_cudnn_is_named_and_kept(ratio, on_cpu, monkeypatch, capsys):
    seconds = iter([ratio, 1])
    monkeypatch.setattr("timeit.repeat", lambda *_, **__: [next(seconds)])
    kernel, printed = started_on(H100, monkeypatch, capsys)
    assert kernel == "cudnn"
    assert f"cudnn took {ratio:.2f} times as long" in printed
    assert ("attention=blockwise" in printed) == (ratio > 1)


def test_a_t4_is_told_that_it_has_no_bfloat16(monkeypatch, capsys):
    class T4:
        platform = "gpu"
        compute_capability = "7.5"

    assert "7.5 computes bfloat16 in float32" in started_on(Target.of(T4), monkeypatch, capsys)[1]
    assert "note:" not in started_on(Target.of(T4), monkeypatch, capsys, dtype="float32")[1]
    assert "note:" not in started_on(H100, monkeypatch, capsys, attention="blockwise")[1]
