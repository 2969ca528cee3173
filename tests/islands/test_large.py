"""Large models, in virtual time: messages of 256 elements make a model of 20,000 a large one."""

import asyncio
import collections

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import by_size, whole
from crossover_jax.islands import NoState, static
from crossover_jax.islands.gossip.ledger import Arrival
from crossover_jax.islands.gossip.payload import Payload
from crossover_jax.islands.simulated import Network, SimulatedIsland
from crossover_jax.islands.transfer import boxes, handover
from crossover_jax.islands.transfer.state import Pieces, Receiver
from tests.islands.helpers import run

MESSAGE = 256


@pytest.fixture(autouse=True)
def small_messages(monkeypatch):
    monkeypatch.setattr(boxes, "LARGEST_MESSAGE", MESSAGE)
    monkeypatch.setattr(handover, "SMALLEST_BATCH", 4 * MESSAGE)


def model(seed, rows=160):
    rng = np.random.default_rng(seed)
    shapes = {"embedding": (rows, 128), "bias": (7,), "gain": (), "wide": (2, 300)}
    return {name: jnp.asarray(rng.standard_normal(shape), jnp.float32) for name, shape in shapes.items()}


def vector(tree):
    return np.concatenate([np.ravel(np.asarray(leaf, np.float64)) for leaf in jax.tree.leaves(tree)])


async def fleet(network, values, **keys):
    names = "abcdef"[: len(values)]
    roster = static({name: f"{name}:1" for name in names})
    made = [SimulatedIsland(network, roster, name, like=values[0], cut=by_size(4), **keys) for name in names]
    await asyncio.gather(*(island.joined(value, clock={}) for island, value in zip(made, values, strict=True)))
    return made


async def train(islands, values, seconds, periods=(1.0, 1.1, 0.9, 1.2)):
    async def loop(i):
        for _ in range(round(seconds / periods[i])):
            await asyncio.sleep(periods[i])
            values[i] = islands[i].exchange(values[i], values[i])

    await asyncio.gather(*map(loop, range(len(islands))))


async def settled(islands, values):
    await asyncio.gather(*(island._settle() for island in islands))
    return np.stack(
        [vector(island._collect_final_leaves(value, None)[1]) for island, value in zip(islands, values, strict=True)]
    )


@pytest.mark.parametrize("wire", [None, "int8"])
@pytest.mark.parametrize("donate", [False, True])
def test_every_element_is_in_one_bounded_segment_and_only_what_has_arrived_is_touched(wire, donate):
    x, y = model(1, rows=9), model(2, rows=9)
    before, other = vector(x), vector(y)
    payload = Payload(x, whole(), wire)
    count = len(payload.layout.segments)
    assert max(map(payload.layout.size, range(count))) <= 4 * MESSAGE
    mine, theirs = (jax.device_get(payload.pack(tree)) for tree in (x, y))
    assert [k for k, bits in enumerate(payload.pack(x, [3, 5])) if bits is not None] == [3, 5]
    last = Arrival(count - 1, mine[-1], theirs[-1])
    moved, _ = payload.add(x, [last], donate=donate)
    assert [name for name in x if moved[name] is not x[name]] == ["embedding"]
    assert x["embedding"].is_deleted() == donate
    moved, _ = payload.add(moved, [Arrival(k, mine[k], theirs[k]) for k in range(count - 1)], donate=donate)
    np.testing.assert_allclose(vector(moved), (before + other) / 2, atol=0.03 if wire else 1e-6)


@pytest.mark.parametrize(("count", "rounds", "loss"), [(2, 1, 0.0), (3, 2, 0.01)])
def test_the_sum_is_kept_and_all_agree(count, rounds, loss):
    async def scene():
        values = [model(seed, rows=16) for seed in range(count)]
        first = np.stack([vector(value) for value in values])
        network = Network(latency=0.01, rate=2e4)
        islands = await fleet(network, values, rounds=rounds)
        network.loss = loss
        await train(islands, values, 20)
        return first, await settled(islands, values)

    first, found = run(scene())
    np.testing.assert_allclose(found.mean(0), first.mean(0), atol=2e-6)
    assert found.std(0).max() < 0.05 * first.std(0).max()


@pytest.mark.parametrize(("count", "rows"), [(2, 1600), (3, 160)])
def test_a_slow_link_is_filled_and_little_more_than_it_carries_is_packed(count, rows):
    rate = 6 * 4 * MESSAGE  # six segments a second

    async def scene():
        values = [model(seed, rows) for seed in range(count)]
        network = Network(latency=0.005, rate=rate)
        islands = await fleet(network, values, donate=True)
        await train(islands, values, 6)
        packed, pack = [], islands[0]._payload.pack
        islands[0]._payload.pack = lambda params, wanted: packed.append(len(wanted)) or pack(params, wanted)
        before, began = network.sent["a"], asyncio.get_running_loop().time()
        await train(islands, values, 18)
        return (network.sent["a"] - before) / (asyncio.get_running_loop().time() - began), packed

    sent, packed = run(scene())
    assert sent > 0.9 * rate
    assert np.mean(packed) < 1.2 * 6


def test_all_segments_take_turns_and_the_buffer_bounds_what_is_on_offer():
    async def scene():
        values = [model(seed) for seed in range(2)]
        islands = await fleet(Network(latency=0.001), values, buffer=8 * 4 * MESSAGE, donate=True)
        node, turns, offers = islands[0]._node, collections.Counter(), []
        exchanged = node._on_exchanged

        def count(segment, peer):
            turns[segment] += 1
            offers.append(sum(bits is not None for bits in node.ledger.now.segments))
            exchanged(segment, peer)

        node._on_exchanged = count
        await train(islands, values, 40)
        return [turns[k] for k in range(len(node.layout.segments))], offers

    turns, offers = run(scene())
    assert 1 <= min(turns) >= max(turns) - 2
    assert max(offers) <= 2 * 8


def test_a_slow_peer_and_a_dead_one_leave_the_others_their_link():
    async def scene():
        values = [model(seed) for seed in range(4)]
        network = Network(latency=0.005, rate=6 * 4 * MESSAGE)
        islands = await fleet(network, values, donate=True)
        await train(islands, values, 5)
        network.dead.add("d")
        before = islands[0]._node.stats.exchanged
        await train(islands[:3], values, 30, periods=(1.0, 1.0, 10.0))
        return (islands[0]._node.stats.exchanged - before) / 30

    assert run(scene()) > 0.7 * 6


def over_two_devices(x):
    return jax.device_put(x, NamedSharding(Mesh(jax.devices()[:2], "fsdp"), P("fsdp")))


@pytest.mark.parametrize("place", [jnp.asarray, over_two_devices])
def test_exchanges_find_their_programs_compiled(place, caplog):
    def compiled():
        lines = [line for line in caplog.messages if "Finished XLA compilation" in line]
        return [line for line in lines if "(pack)" in line or "(add)" in line]

    async def scene():
        values = [{"w": place(np.full((14, 100), i + 1.0, "f4")), "b": place(np.ones(6, "f4"))} for i in range(2)]
        islands = await fleet(Network(latency=0.001), values, donate=True, wire="int8")
        before = compiled()
        await train(islands, values, 10)
        np.testing.assert_allclose(values[0]["w"], 1.5, atol=0.02)
        return before

    with jax.log_compiles():
        before = run(scene())
    assert len(before) == 4
    assert compiled() == before


@pytest.mark.parametrize("place", [jnp.asarray, over_two_devices])
def test_a_donor_finds_its_programs_compiled(place, caplog):
    def compiled():
        return sum("Finished XLA compilation of jit(read)" in line for line in caplog.messages)

    weights = np.arange(22 * 70, dtype=np.float32).reshape(22, 70)
    state = {"w": place(weights)}
    with jax.log_compiles():
        run(fleet(Network(latency=0.001), [state, state]))
        assert compiled() == 2  # for pieces of three rows, and for the last one
        batch = Pieces(state).batch(0, 1 << 30, jax.device_get)
    assert compiled() == 2
    np.testing.assert_array_equal(np.concatenate([piece for (piece,) in batch.pieces]), weights)


@pytest.mark.parametrize("place", [jnp.array, over_two_devices])
def test_a_fresh_state_is_overwritten_where_it_lies_also_from_a_second_donor(place):
    def addresses(x):
        return [shard.data.unsafe_buffer_pointer() for shard in x.addressable_shards]

    zeros = place(jnp.zeros((8, 100)))
    own = {"w": place(jnp.ones((8, 100))), "b": place(jnp.ones(4)), "mu": zeros, "nu": zeros}
    rng = np.random.default_rng(0)
    donors = [{name: rng.standard_normal(x.shape, np.float32) for name, x in own.items()} for _ in range(2)]
    before = {name: (addresses(own[name]), own[name].sharding, own[name].committed) for name in "wb"}
    receiver = Receiver(Pieces(own), replace=True)
    for theirs, count in zip(donors, (-2, None), strict=True):
        batch = Pieces(theirs).batch(0, 1 << 30, list)
        receiver.begin(batch.description)
        for number, arrays in enumerate(batch.pieces[:count]):
            receiver.take(number, bytearray(b"".join(array.tobytes() for array in arrays)))
    taken = receiver.like.placed(receiver.values)
    assert {name: (addresses(taken[name]), taken[name].sharding, taken[name].committed) for name in "wb"} == before
    np.testing.assert_array_equal(vector(taken), vector(donors[1]))


def state_at(step, rows=40):
    params = jax.tree.map(lambda x: jnp.full_like(x, step), model(0, rows))
    return {"params": params, "mu": jax.tree.map(jnp.negative, params), "step": step}


async def joins_beside(a, b, own, *, until=lambda step: False, **keys):
    """What b begins with while a trains, and a's last step."""
    joining = asyncio.create_task(b.joined(own, **keys))
    step = 0
    while not joining.done():
        step += 1
        if not until(step):
            a.exchange(state_at(step)["params"], state_at(step))
        await asyncio.sleep(1.0)
    return joining.result(), step


def pair(network, **keys):
    roster = static({"a": "a:1", "b": "b:1"})
    keys = {"like": model(0, 40), "cut": whole(), "patience": 5.0, "buffer": 4096} | keys
    network._answers["b"] = lambda conversation: b._node.answer(conversation)
    a, b = (SimulatedIsland(network, roster, name, **keys) for name in "ab")
    return a, b


@pytest.mark.parametrize("donate", [False, True])
def test_a_state_comes_in_pieces_of_several_steps_each_with_its_own_moments(donate):
    rate = 4000

    async def scene():
        a, b = pair(Network(latency=0.001, rate=rate), donate=donate)
        await a.joined(state_at(0), found=True)
        own = state_at(-1)
        taken, steps = await joins_beside(a, b, own)
        assert own["params"]["embedding"].is_deleted() == donate
        return taken, steps

    taken, steps = run(scene())
    params = vector(taken["params"])
    np.testing.assert_array_equal(vector(taken["mu"]), -params)
    assert len(set(params)) > 3
    assert params.min() > 0
    assert taken["step"] == params.max()
    assert steps < 2 * 4 * len(params) / rate / 0.9 + 4  # the first batches are small


def test_a_checkpoint_survives_a_donor_that_dies_halfway_and_a_fresh_state_is_not_used_in_halves():
    async def scene(**keys):
        network = Network(latency=0.001, rate=4000)
        a, b = pair(network, donate=True)
        await a.joined(state_at(0), found=True)

        def dies(step):
            if step > 6:
                network.dead.add("a")
            return step > 6

        return (await joins_beside(a, b, state_at(-1), until=dies, **keys))[0]

    np.testing.assert_array_equal(vector(run(scene(clock={}))), vector(state_at(-1)))
    with pytest.raises(NoState, match="has lost its donor halfway through the state"):
        run(scene(found=True))


def test_a_donor_that_evaluates_for_longer_than_patience_is_waited_for():
    async def scene():
        a, b = pair(Network(latency=0.001, rate=4000))
        await a.joined(state_at(0), found=True)
        a.exchange(state_at(0)["params"], state_at(0))

        async def evaluate():
            await asyncio.sleep(3.5)
            with a.working():
                await asyncio.sleep(40)

        evaluating = asyncio.create_task(evaluate())
        taken, _ = await joins_beside(a, b, state_at(-1), until=lambda step: 4 < step < 45, clock=a.counts)
        await evaluating
        return vector(taken["params"]), b.status()["errors"]

    params, errors = run(scene())
    assert 0 < params.min() < 5 < 45 <= params.max()
    assert errors == {}


@pytest.mark.parametrize("donate", [False, True])
@pytest.mark.parametrize(("own_seed", "least", "most"), [(0, 0.0, 0.2), (1, 0.9, 1.3)], ids=["same", "other"])
def test_before_the_first_step_only_pieces_that_differ_travel(own_seed, least, most, donate):
    founders = model(0)
    own = model(own_seed) | {"bias": jnp.zeros(7), "gain": jnp.float32(5)}

    async def scene():
        network = Network(latency=0.001)
        a, b = pair(network, like=founders, donate=donate)
        await a.joined(founders, found=True)
        before = network.sent["a"]
        joining = asyncio.create_task(b.joined(own))
        while not joining.done():
            if a.is_asked:
                a.exchange(founders, founders, delivered=0)
            await asyncio.sleep(0.001)
        return joining.result(), network.sent["a"] - before

    state, sent = run(scene())
    np.testing.assert_array_equal(vector(state), vector(model(0)))
    assert least < sent / (4 * vector(state).size) < most
