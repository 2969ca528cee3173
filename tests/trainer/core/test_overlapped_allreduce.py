"""An AllReduce that runs during the backward pass gives the steps of the blocking one."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.costs.compiled import traffic
from crossover_jax.costs.overlap import overlap as read_overlap
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.core.overlapped_allreduce import OverlappedAllReduce
from crossover_jax.trainer.core.step import TrainState, init_state, make_train_step
from crossover_jax.workers.specs import on_mesh
from tests.gpus import gpu_devices
from tests.launches import compile_and_read_launches, count_overlapped_messages, queues_no_message

NUM_LAYERS = 3  # does not divide the gains, whose slices travel with the layers
OPTIMIZER = optax.chain(optax.clip_by_global_norm(0.1), optax.sgd(1.0, momentum=0.5))
SPECS = {"first": P(), "second": P("fsdp"), "layers": P(None, "fsdp"), "biases": P(), "head": P("fsdp")}
SPECS |= {"gains": P("fsdp"), "unused": P()}


def make_params(width):
    shapes = dict.fromkeys(["first", "second", "gains", "head"], (width, width))
    shapes |= {"layers": (NUM_LAYERS, width, width), "biases": (NUM_LAYERS, 1, width), "unused": ()}
    rng = np.random.default_rng(0)
    return {name: rng.normal(0, width**-0.5, shape).astype(np.float32) for name, shape in shapes.items()}


def predict(params, x):
    def layer(x, weights):
        return jnp.tanh(x @ weights[0] + weights[1]), None

    x = jnp.tanh(jnp.tanh(x @ params["first"]) @ params["second"])
    x, _ = lax.scan(layer, x, (params["layers"], params["biases"]))
    return (x * params["gains"].sum(0, keepdims=True)) @ params["head"]


def noisy_loss(params, running_mean, x, key):
    """A loss that reads its random key, and the state that the previous micro-batch wrote."""
    loss = jnp.square(predict(params, x - running_mean) - jax.random.uniform(key)).mean()
    return loss, ((running_mean + x.mean()) / 2, {"loss": loss})


def build_step(mesh, *, overlap, loss=noisy_loss, micro_batches=1, wire=None, width=8):
    """Return the step, one worker's first state, and its specs."""
    params, specs = make_params(width), on_mesh(SPECS, mesh)
    algorithm = cj.allreduce_sgd(OPTIMIZER, specs=specs, wire=wire)
    state = init_state(params, np.float32(0), algorithm)
    specs = TrainState(specs, P(), cj.state_specs(state.algorithm, params, specs))
    overlap = OverlappedAllReduce(cj.mix_after(OPTIMIZER, cj.chain()), wire) if overlap else None
    return (
        make_train_step(loss, algorithm, mesh, micro_batches=micro_batches, specs=specs, overlap=overlap),
        state,
        specs,
    )


def lower_step(mesh, width=8, **options):
    step, state, specs = build_step(mesh, width=width, **options)
    batch = cj.abstract_copies(jax.ShapeDtypeStruct((4 * width, width), "float32"), mesh, specs=P("fsdp"))
    number = jax.ShapeDtypeStruct((), "int32", sharding=NamedSharding(mesh, P()))
    return step.lower(cj.abstract_copies(state, mesh, specs=specs), batch, number)


@pytest.mark.parametrize(
    ("inner", "micro_batches", "wire"), [({"data": 2, "fsdp": 2}, 4, None), ({"fsdp": 2}, 1, "bfloat16")]
)
def test_weights_and_metrics_match_the_blocking_form_across_a_skipped_step(inner, micro_batches, wire, capsys):
    mesh = cj.make_mesh(3, inner, devices=jax.devices()[: 3 * 2 ** len(inner)])
    batches = np.random.default_rng(1).normal(size=(3, 3, 16, 8)).astype(np.float32)
    batches[2, 1, 0, 0] = np.nan

    def train(overlap):
        step, state, specs = build_step(mesh, overlap=overlap, micro_batches=micro_batches, wire=wire)
        state = cj.copies(state, mesh, specs=specs)
        for number, batch in enumerate(batches):
            state, metrics = step(state, batch, np.int32(number))
            yield jax.tree.map(np.array, (state, metrics))

    overlapped, tolerance = list(train(True)), 1e-3 if wire else 1e-6
    assert "WARNING" not in capsys.readouterr().out
    for ours, blocking in zip(jax.tree.leaves(overlapped), jax.tree.leaves(list(train(False))), strict=True):
        np.testing.assert_allclose(ours, blocking, atol=tolerance, rtol=tolerance)
    (before, _), (after, _) = overlapped[1:]
    for name, leaf in after.params.items():
        assert (leaf == before.params[name][:1]).all(), name


def loss_with_collective(params, state, x, key):
    return noisy_loss(params, state, lax.pmean(x, "worker"), key)


@pytest.mark.parametrize(
    ("loss", "reason"), [(jax.jit(noisy_loss), "only at the end"), (loss_with_collective, "itself communicates")]
)
def test_a_model_that_does_not_fit_gets_the_blocking_program_and_is_told(loss, reason, capsys):
    mesh = cj.make_mesh(2, {"fsdp": 2}, devices=jax.devices()[:4])
    asked, blocking = (lower_step(mesh, overlap=overlap, loss=loss).as_text() for overlap in (True, False))
    assert asked == blocking
    assert capsys.readouterr().out.count(reason) == 1


@pytest.mark.gpus
@pytest.mark.full_compilation
def test_on_gpus_one_message_is_in_flight_and_the_gradient_is_sent_once(tmp_path):
    mesh = Mesh(np.reshape(gpu_devices("h100:2x2"), (2, 2)), ("worker", "fsdp"))
    lowered = lower_step(mesh, width=512, overlap=True, micro_batches=4, wire="bfloat16")
    compiled, launches = compile_and_read_launches(lowered, tmp_path, {"xla_gpu_enable_triton_gemm": False})
    assert queues_no_message(launches), launches
    assert count_overlapped_messages(launches) == 3, launches  # those of the head, the scan and the second matrix
    num_matrices = 4 + NUM_LAYERS + 1  # with one layer of zeros
    sent = sum(row.bytes_per_worker for row in traffic(compiled.as_text(), mesh))
    assert sent == pytest.approx(num_matrices * 2 * 512**2, rel=0.01)
    reported = read_overlap(compiled.as_text(), mesh)  # the first layer and the first matrix are exposed
    assert (reported.queued, reported.dependent) == (0, 2)
    assert reported.byte_share == pytest.approx(1 - 2 / num_matrices, abs=0.01)


def test_a_run_resumes_with_the_key_changed(tmp_path):
    points = np.random.default_rng(1).normal(size=(16, 8)).astype(np.float32)

    def loss(variables, x, key, train):
        return jnp.square(predict(variables.params, x)).mean(1)

    task = trainer.Task(init=lambda key: make_params(8), loss=loss, train_data=points, eval_data=points)
    keys = {"algorithm": "allreduce", "optimizer": "sgd", "num_workers": 2, "batch_size": 16, "sgd.momentum": 0.5}
    keys["sgd.weight_decay"] = 0.0
    keys["schedule"] = {"learning_rate": 0.25, "warmup": 0.0, "decay": "constant"}
    gradient = jax.jit(jax.grad(lambda params: jnp.square(predict(params, points)).mean()))
    expected, momentum = make_params(8), dict.fromkeys(SPECS, 0)
    for steps, overlap in enumerate([False, True, False], 1):
        config = trainer.load_config(task=task, steps=steps, **keys, **{"allreduce.overlap": overlap})
        state, _ = trainer.train(config, tmp_path, devices=jax.devices()[:2], resume=Resume(allow=["steps"]))
        for name, grad in jax.device_get(gradient(expected)).items():
            momentum[name] = 0.5 * momentum[name] + grad
            expected[name] = expected[name] - 0.25 * momentum[name]
            np.testing.assert_allclose(np.asarray(state.params[name])[1], expected[name], atol=1e-6)
