import json
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base import host
from crossover_jax.islands import LinkError
from crossover_jax.islands.transfer.mirror import MirroredReceiver
from crossover_jax.islands.transfer.state import Pieces, Receiver


def travelled(state, like, **options):
    """What a newcomer with the state `like` makes of `state`."""
    batch = Pieces(state).batch(0, 1 << 40, lambda arrays: [np.array(array) for array in arrays])
    receiver = Receiver(Pieces(like), **options)
    description, values = json.loads(json.dumps([batch.description, batch.values]))
    assert description["digest"] == receiver.digest
    for number, (size, arrays) in enumerate(zip(receiver.begin(description), batch.pieces, strict=True)):
        body = bytearray(b"".join(array.tobytes() for array in arrays))
        assert len(body) == size
        receiver.take(number, body)
    receiver.end(values)
    return receiver.like.placed(receiver.values)


def test_a_state_of_parameters_on_a_mesh_and_counters_on_one_device_makes_the_same_step():
    mesh = Mesh(np.array(jax.devices()[:4]), "device")
    params = jax.device_put(jnp.arange(8.0), NamedSharding(mesh, P("device")))
    tx = optax.adam(1e-2)
    state = params, tx.init(params)
    step = jax.jit(lambda state: tx.update(state[0], state[1], state[0]))
    taken = travelled(state, state)
    assert taken[0].sharding == params.sharding
    jax.tree.map(np.testing.assert_array_equal, step(taken), step(state))


def test_values_of_the_host_arrive_unchanged():
    def state(tokens, rate, counts, name):
        scalars = {"tokens": tokens, "huge": tokens << 80, "rate": rate, "wide": np.float64(rate), "root": rate * 1j}
        return scalars | {"counts": np.array(counts), "rates": np.array([rate, np.inf]), "is": tokens > 0, "name": name}

    own = state(3_000_000_000, 0.1, [1 << 40, -1], "cosine")
    taken = travelled(own, state(0, 0.0, [0, 0], ""))
    for name, value in own.items():
        assert type(taken[name]) is type(value)
        assert np.all(taken[name] == value), name


def test_a_counter_may_be_an_integer_before_the_first_step_and_an_array_after_it():
    assert travelled({"step": jnp.int32(7)}, {"step": 0}) == {"step": 7}
    with pytest.raises(LinkError, match="its scalars do not fit ours"):
        travelled({"step": 3_000_000_000}, {"step": jnp.int32(0)})


def test_a_leaf_that_cannot_travel_is_named_before_anybody_asks():
    with pytest.raises(ValueError, match=r"^a state must have only arrays, numbers and strings, got object at 'data'"):
        Pieces({"data": object()})


@pytest.mark.parametrize(
    ("given", "has_gpu", "expected"),
    [
        ("tpu", False, "tpu,cpu"),
        ("cuda", True, "cuda,cpu"),
        ("cuda", False, "cuda"),  # so that JAX fails, as the user has asked
        ("cuda,cpu", True, "cuda,cpu"),
        ("", True, ""),
    ],
)
def test_the_cpu_is_added_to_platforms_that_name_only_accelerators(given, has_gpu, expected, monkeypatch):
    monkeypatch.setattr(host, "NVIDIA_DEVICES", [__file__] if has_gpu else [])
    values = {"jax_platforms": given}
    monkeypatch.setattr(host.jax, "config", types.SimpleNamespace(values=values, update=values.__setitem__))
    host.allow_cpu_backend()
    monkeypatch.undo()
    assert values == {"jax_platforms": expected}


def test_moments_that_a_trainer_has_offloaded_are_replaced_and_stay_offloaded():
    offloaded = NamedSharding(Mesh(jax.devices()[:2], ("x",)), P("x"), memory_kind="pinned_host")
    moments = travelled(jnp.arange(4.0), jax.device_put(np.zeros(4, "f4"), offloaded), replace=True)
    assert (moments.tolist(), moments.sharding) == ([0, 1, 2, 3], offloaded)


def test_a_further_host_raises_an_error_that_the_first_has_not_had(monkeypatch):
    def run_out_of_memory(*_):
        raise MemoryError

    heads = iter([{"do": "take", "number": 0}, {"do": "stop"}])
    second_host = types.SimpleNamespace(is_first=False, broadcast=lambda *_: (next(heads), np.zeros(16, np.uint8)))
    monkeypatch.setattr(Receiver, "take", run_out_of_memory)
    with pytest.raises(MemoryError):
        MirroredReceiver(Pieces(jnp.zeros(4)), second_host, None, replace=True).serve(None)
