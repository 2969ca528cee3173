"""Optimizers and exchanges under strict dtype promotion, on parameters of several dtypes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.exchange.wire import WIRES
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.core import baselines, optimizers

WORKERS = 4
SGD = optax.sgd(0.1, momentum=0.9)
SCHEDULE = optax.cosine_decay_schedule(0.1, 100)
PARAMS = {
    "layers": {"kernel": jax.ShapeDtypeStruct((2, 8, 20), jnp.bfloat16)},
    "head": jax.ShapeDtypeStruct((8, 3), jnp.bfloat16),
    "bias": jax.ShapeDtypeStruct((3,), jnp.float32),
}


def of_trainer(name, decay="cosine"):
    config = default.get_config()
    config.update(optimizer=name, num_workers=WORKERS, clip_norm=1.0)
    config.schedule.decay = decay
    roles = {"layers/kernel": cj.Role("matrix", (1,), (2,)), "head": cj.Role("head", (0,), (1,))}
    roles["bias"] = cj.Role("elementwise")
    return optimizers.make_optimizer(config, 100, roles=roles)


def crossover(**options):
    return cj.crossover(WORKERS, **options)


OPTIMIZERS = {
    "lars": lambda: cj.lars(0.1, weight_decay=0.1),
    "lars with schedules": lambda: cj.lars(SCHEDULE, weight_decay=SCHEDULE, nesterov=True, axis="worker"),
    "gossip_lars": lambda: cj.gossip_lars(SCHEDULE, WORKERS, weight_decay=SCHEDULE),
    "lars with an array": lambda: cj.lars(0.1, weight_decay=jnp.float32(0.1)),
    "gossip_adamw": lambda: optax.chain(cj.gossip_adamw(SCHEDULE, WORKERS), cj.track_finite()),
    **{f"the trainer's {name}": lambda name=name: of_trainer(name) for name in optimizers.OPTIMIZERS},
    "polynomial decay": lambda: of_trainer("sgd", "polynomial"),
}
ALGORITHMS = {
    **{name: lambda make=make: cj.mix_after(make(), cj.chain()) for name, make in OPTIMIZERS.items()},
    **{f"gossip in {wire}": lambda wire=wire: cj.mix_during(SGD, crossover(wire=wire)) for wire in WIRES},
    **{f"average in {wire}": lambda wire=wire: cj.mix_relative(SGD, cj.average(wire=wire), 2) for wire in WIRES},
    "allreduce": lambda: cj.allreduce_sgd(SGD),
    "allreduce in bfloat16": lambda: cj.allreduce_sgd(SGD, wire="bfloat16"),
    "ahead": lambda: cj.mix_during(SGD, crossover(peers=2), ahead=True),
    "relative ahead": lambda: cj.mix_relative(SGD, crossover(wire="int8"), overlap=True, ahead=True),
    "momentum": lambda: cj.mix_with_momentum(SGD, cj.every(2, cj.repeat(2, crossover()))),
    "rows": lambda: cj.mix_after(SGD, crossover(cut=cj.by_rows(3, align=2), in_flight=1, wire="int8")),
    "stream": lambda: cj.mix_after(SGD, crossover(stream=2)),
    "ring": lambda: cj.mix_after(SGD, cj.gossip(cj.topology.ring(WORKERS), cj.by_size(2), wire="int4")),
    "paper": lambda: cj.crossover_sgd_paper(SGD, WORKERS, cj.by_size(3), pool_size=2, load_balanced=False),
    "phases": lambda: cj.crossover_sgd_phases(SGD, WORKERS),
    "push-sum": lambda: cj.push_sum(SGD, cj.topology.pull(WORKERS, 2).transpose(), cj.by_size(2), wire="int8"),
    "relative": lambda: cj.mix_relative(SGD, crossover(wire="int4"), 2, overlap=True),
    "narrow reference": lambda: cj.mix_relative(SGD, crossover(), reference_dtype="bfloat16"),
    "outer": lambda: cj.outer(SGD, None, cj.average(), every=2),
    "outer overlap": lambda: cj.outer(SGD, None, crossover(wire="int8"), every=2, overlap=True, relative=True),
    "outer stream": lambda: cj.outer(SGD, None, crossover(stream=2), 1, relative=True, reference_dtype="bfloat16"),
    "diloco": lambda: cj.diloco(SGD, every=2),
    "noloco": lambda: baselines.noloco(SGD, crossover(), 2, 0.7, 0.5),
    "des_loc": lambda: baselines.des_loc(of_trainer("adamw"), crossover(), 1, 2, 3),
}
PLACES = {
    "simulated": lambda: WORKERS,
    "mesh": lambda: cj.make_mesh(WORKERS, inner={"device": 2}, devices=jax.devices()[:8]),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_step_keeps_the_dtypes_of_parameters_and_state(name, place):
    workers = PLACES[place]()
    with jax.numpy_dtype_promotion("strict"):
        algorithm = ALGORITHMS[name]()

        def step(state, number):
            params, optimizer_state = state
            return algorithm.update(params, optimizer_state, params, number)

        before = cj.abstract_copies((PARAMS, jax.eval_shape(algorithm.init, PARAMS)), workers)
        after = jax.eval_shape(cj.per_worker(step, workers, (1,)), before, jnp.int32(0))
        jax.eval_shape(lambda state: cj.resize(state, cj.overlap_matrix(WORKERS, 3)), after)
        jax.eval_shape(cj.mean_over_workers, after[0])
        jax.eval_shape(cj.consensus_distance, after[0])
    assert [leaf.dtype for leaf in jax.tree.leaves(after)] == [leaf.dtype for leaf in jax.tree.leaves(before)]


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_narrow_parameters_take_the_steps_of_float32(dtype):
    def update(optimizer, dtype):
        params = {"kernel": jnp.full((2, 2), 3.0, dtype)}
        updates, _ = optimizer.update({"kernel": jnp.full((2, 2), 0.5, dtype)}, optimizer.init(params), params)
        return np.asarray(updates["kernel"], np.float32)

    for optimizer in (
        cj.lars(1.0, weight_decay=0.5, coefficient=0.1),
        cj.gossip_adamw(0.1, WORKERS),
        cj.gossip_adamw(0.1, WORKERS),
        optax.inject_hyperparams(cj.lars, static_args="mask")(1.0, weight_decay=0.5),
        optax.inject_hyperparams(cj.gossip_adamw, static_args="num_workers")(0.1, WORKERS),
    ):
        expected = update(optimizer, "float32")
        with jax.numpy_dtype_promotion("strict"):
            np.testing.assert_allclose(update(optimizer, dtype), expected, rtol=0.02)
