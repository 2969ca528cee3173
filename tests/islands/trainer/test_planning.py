"""What is planned for an island, against what real ones hold, store and take. CPU devices stand in for accelerators."""

import asyncio
import collections
import dataclasses
import json
import math
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.which_gpu import Case, config_of
from crossover_jax import trainer
from crossover_jax.__main__ import main
from crossover_jax.costs.plan import Link
from crossover_jax.islands import Diloco, static
from crossover_jax.islands.outer import segments
from crossover_jax.islands.outer.footprint import OuterFootprint
from crossover_jax.islands.outer.store import Store
from crossover_jax.islands.simulated import Network, SimulatedIsland, VirtualTime
from crossover_jax.islands.trainer import preflight
from crossover_jax.islands.trainer.planning.footprint import IslandFootprint
from crossover_jax.islands.trainer.planning.times import predict_times
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.data import host
from crossover_jax.trainer.hardware.cluster import summarize_devices
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.planning.programs import DoesNotFit
from tests.islands.trainer.resolving import planned, settle
from tests.trainer.planning.test_layout import WEIGHTS_8B, layout
from tests.trainer.planning.test_runs import MIB, linear_config, linear_task, set_pool  # noqa: F401  # a fixture

DILOCO = {"algorithm": "diloco", "optimizer": "adamw"}


def diloco_config(**keys):
    config = linear_config()
    config.update_from_flattened_dict(DILOCO | keys)
    return config


def train_island(config, folder, num_devices=1):
    keys = {"name": "a", "roster": folder / "roster", "found": True, "plain_text": True, "patience": 1.0, "wait": 0}
    return trainer.train_island(config, folder / "a", devices=jax.devices()[:num_devices], **keys)


def fullest_device_bytes(arrays):
    sizes = collections.Counter()
    for array in arrays:
        sizes.update({shard.device: shard.data.nbytes for shard in array.addressable_shards})
    return max(sizes.values())


@pytest.mark.parametrize(("wire", "num_devices"), [("int2", 3), (None, 1)])
def test_the_footprint_is_what_a_store_holds_and_sends(wire, num_devices):
    settings = Diloco(every=4, wire=wire)
    sharding = NamedSharding(Mesh(jax.devices()[:num_devices], "x"), P())
    leaves = jax.device_put([jnp.ones((257, 513)), jnp.ones(7, jnp.bfloat16)], sharding)
    footprint = OuterFootprint([jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves], settings, num_devices, 1)
    store = Store(segments.SegmentedParameters(leaves, settings, ""))
    store.begin(leaves)
    state = store._values._trees
    assert footprint.state_bytes_per_device == fullest_device_bytes(jax.tree.leaves(state))
    encoded = [store.encode(leaves, segment, {})() for segment in range(1 + settings.delay)]
    assert footprint.working_bytes_per_device == fullest_device_bytes(jax.tree.leaves([state[0], store._sent]))
    assert footprint.message_bytes == sum(part.message.nbytes for part in encoded[0])
    bodies = [store.copy(0, store.stripe_of(row))(row) for row in range(len(encoded[0]))]
    assert footprint.fetched_bytes == settings.every * sum(body.nbytes for body in bodies)


def test_a_gpu_holds_only_its_share_for_llama(tmp_path):
    """The outer states are those that the programs compile to."""
    case = Case("70B", "full", "h100:4x8", island=True)
    config, task, cluster = planned(case, tmp_path, DILOCO)
    footprint = IslandFootprint(config, task, cluster)
    held = footprint.held(config.inner.fsdp)
    assert held.total == pytest.approx(3 * held.parameters, rel=1e-3)  # and not the φ of a mesh
    assert footprint.island.outer_state_bytes / GIB == pytest.approx(16.4, abs=0.05)
    gossip = IslandFootprint(*planned(case, tmp_path)).island
    assert gossip.device_bytes(held.parameters, is_offloaded=False) / GIB == pytest.approx(2.1, abs=0.05)


def test_an_island_takes_a_layout_with_room_for_its_outer_state_if_there_is_one(tmp_path):
    def parts(topology, keys):
        return layout(planned(Case("1B", "full", topology, island=True), tmp_path, keys)[0])[1:]

    assert parts("a100-40gb:2", {"optimizer": "adamw"}) == (1, 1)
    assert parts("a100-40gb:2", DILOCO) != (1, 1)
    assert parts("a100-40gb", DILOCO) == parts("a100-40gb", {"optimizer": "adamw"})


def test_the_state_is_offloaded_where_it_has_no_room_and_the_hosts_count_it(set_pool, tmp_path):
    devices = jax.devices()[:1]
    set_pool(100 * MIB)
    roomy = preflight.preflight(diloco_config(), devices)
    assert roomy["outer_state_bytes_per_chip"] == pytest.approx(8 * MIB, rel=0.03)
    assert set(roomy["synchronization"]["programs"]) > {"read", "encode", "step", "write"}
    set_pool(math.ceil((roomy["needed_bytes_per_chip"] - 4 * MIB) / 0.9))
    tight = preflight.preflight(diloco_config(), devices)
    assert [(found["fits"], found["is_offloaded"]) for found in (roomy, tight)] == [(True, False), (True, True)]
    assert roomy["needed_bytes_per_chip"] - tight["needed_bytes_per_chip"] == roomy["outer_state_bytes_per_chip"]
    assert "in the hosts' memory" in preflight.as_table(tight)

    with mock.patch("crossover_jax.islands.outer.exchange.Store", wraps=Store) as store:
        train_island(diloco_config(**{"diloco.refuse_outliers": False}), tmp_path)
        train_island(diloco_config(), tmp_path)  # it keeps the stored key
    settings = [call.args[0].settings for call in store.call_args_list]
    assert [(x.offload, x.refuse_outliers) for x in settings] == [(True, False)] * 2  # these devices report no memory
    record = checkpoints.read_metadata(tmp_path / "a", checkpoints.steps(tmp_path / "a")[-1])
    arrays = [leaf["array"] for leaf in record["leaves"].values()]
    assert tight["checkpoint_bytes"] == sum(math.prod(shape) * np.dtype(dtype).itemsize for shape, dtype in arrays)


def test_each_host_counts_its_share_and_the_first_three_models(tmp_path):
    island = IslandFootprint(*planned(Case("8B", "full", "h100:2x8", island=True), tmp_path, DILOCO)).island
    first, other, offloaded = (
        island.host_phases(island.state_bytes // 16, is_offloaded=is_offloaded, is_first=is_first)
        for is_offloaded, is_first in ((False, True), (False, False), (True, True))
    )
    assert np.array(first) / WEIGHTS_8B == pytest.approx([4, 10, 12, 4 + 4, 2 + 6, 4 + 10], rel=0.01)
    assert np.array(other) / WEIGHTS_8B == pytest.approx([4, 10, 0, 4 + 4, 2 + 6, 10], rel=0.01)
    assert (offloaded.save - first.save) / WEIGHTS_8B == pytest.approx(4, rel=0.01)


@pytest.mark.parametrize("offload", [False, True])
def test_the_key_overrules_the_planner(offload, tmp_path):
    keys = DILOCO | {"diloco.offload": offload}
    island = IslandFootprint(*planned(Case("8B", "full", "h100:2x8", island=True), tmp_path, keys)).island
    assert island.is_offloaded(0) == island.is_offloaded(80 * GIB) == island.exchange["algorithm"].offload == offload


@pytest.mark.parametrize("pool", [71 * GIB, 0], ids=["known", "unknown"])
def test_a_small_host_is_refused_before_weights_are_looked_for(pool, set_pool, monkeypatch, tmp_path):
    """On CPUs a host holds three models to train, two as the outer state, and five to save."""
    set_pool(pool)
    monkeypatch.setattr(host, "memory_limit", lambda: 128 * GIB)
    config = config_of(Case("8B", "full", ""), tmp_path)  # its folder has no weights
    config.update_from_flattened_dict(DILOCO | {"inner.fsdp": 8})
    with pytest.raises(DoesNotFit, match=r"the save needs 299.\d GiB of this host's memory, .* to 128.0 GiB"):
        train_island(config, tmp_path, num_devices=8)


class Admitted(Exception):
    pass


def test_an_island_that_only_may_outgrow_its_host_is_warned(monkeypatch, tmp_path, capsys):
    """It holds three models, and saves as many."""
    monkeypatch.setattr("crossover_jax.islands.trainer.train.make_island_program", mock.Mock(side_effect=Admitted))
    config = linear_config()
    config.optimizer, config.adamw.plain = "adamw", True
    monkeypatch.setattr(host, "memory_limit", lambda: 23 * MIB)
    with pytest.raises(DoesNotFit, match="the save needs 24 MiB"):
        train_island(config, tmp_path)
    monkeypatch.setattr(host, "memory_limit", lambda: 25 * MIB)
    with pytest.raises(Admitted):
        train_island(config, tmp_path)
    assert "WARNING: this island may need" in capsys.readouterr().out


async def simulated_period(num_islands, rate, round_trip):
    """In steps of a second."""
    network = Network(rate=rate, round_trip=round_trip, timeout=600.0)
    names = "abcd"[:num_islands]
    roster, like = static({name: f"{name}:1" for name in names}), {"w": jnp.ones((1, 512, 512))}
    keys = {"like": like, "algorithm": Diloco(every=8), "timeout": 600.0, "patience": 600.0}
    islands = [SimulatedIsland(network, roster, name, bind=f"{name}:1", **keys) for name in names]

    async def train(island):
        params = await island.joined(like, clock={})
        for step in range(72):
            await asyncio.sleep(1.0)
            params = island.exchange({"w": params["w"] * 0.999}, params)
            if step == 23:
                first_tick = island.status()["tick"]
        return 8 * 48 / (island.status()["tick"] - first_tick)

    periods = await asyncio.gather(*map(train, islands))
    for island in islands:
        island.kill()
    return periods[0]


@pytest.mark.parametrize(
    ("rate", "round_trip"),
    [pytest.param(1e6, 0.1, marks=pytest.mark.slow), (4e3, 0.1), pytest.param(1e6, 3.5, marks=pytest.mark.slow)],
    ids=["fast", "slow", "long"],
)
def test_the_period_is_a_close_bound_on_that_of_simulated_islands(rate, round_trip):
    """They also send heads, which count beside parts of 2 kB, and open connections."""
    cluster = summarize_devices(jax.devices()[:1], None)
    task = dataclasses.replace(linear_task(), init=lambda key: {"w": jnp.ones((1024, 256))})
    config = trainer.load_config(task=task, steps=2, batch_size=8, diloco={"every": 8}, **DILOCO)
    island = IslandFootprint(*settle(config, cluster, None)[:2], cluster).island
    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        period = runner.run(simulated_period(4, rate, round_trip))
    bound = predict_times(island, 4, Link(rate, round_trip / 2), 1.0)["period_steps"]
    assert bound <= period <= 1.5 * bound


def test_a_join_takes_the_link_or_its_connections_or_the_donors_steps(tmp_path):
    island = IslandFootprint(*planned(Case("8B", "full", "h100:8", island=True), tmp_path, DILOCO)).island
    slow, long, near = (
        predict_times(island, 4, link, 2.0) for link in (Link(1e7, 0.05), Link(1e9, 0.05), Link(1e11, 1e-5))
    )
    assert slow["join_seconds"] == pytest.approx(12 * WEIGHTS_8B / 1e7, rel=1e-3)
    assert slow["outer_state_seconds"] == pytest.approx(6 * WEIGHTS_8B / 1e7, rel=1e-2)
    assert long["join_seconds"] == pytest.approx(12 * WEIGHTS_8B / (8 * 2.65e6) * 0.1, rel=1e-3)
    assert near["join_seconds"] == pytest.approx(24 * 2.0, rel=0.05)  # an eighth of a model in each step


def test_the_command_tells_link_and_save_and_ends_with_2_for_a_small_host(capsys):
    words = ["preflight", "--task=tests.trainer.planning.test_runs:linear_task", "--platform=cpu", "--island"]
    words += ["--num_devices=1", "--optimizer=adamw"]
    words += ["--link=8mbit", "--round_trip_ms=10", "--step_time=0.5", "--storage_mb_per_s=2", "--host_memory_gib=1"]
    with pytest.raises(SystemExit) as ending:
        main([*words, "--json"])
    findings = json.loads(capsys.readouterr().out)
    assert (ending.value.code, findings["alternatives"]) == (2, ["hosts with 4.1 GiB of memory"])
    assert findings["link"]["period_steps"] == pytest.approx(4 * MIB / 1e6 / 0.5, rel=0.01)
    assert findings["link"]["join_seconds"] == pytest.approx(12 * MIB / 1e6, rel=0.01)
    assert findings["save_seconds"] == pytest.approx(12 * MIB / 2e6, rel=0.01)
    assert set(findings["synchronization"]["programs"]) == {"pack", "add"}
    assert f"at least {findings['link']['join_seconds']:.2f} s until the first step" in preflight.as_table(findings)


@pytest.mark.parametrize(
    ("link", "keys", "message"),
    [
        ("auto", {}, "`--link` must be a rate"),
        (None, {"round_trip_ms": 5}, "--round_trip_ms must come with --island and --link"),
        ("1gbit", {"round_trip_ms": 0}, "--round_trip_ms must be a positive number"),
        (None, {"host_memory_gib": math.nan}, "--host_memory_gib must be a positive number"),
        (None, {"storage_mb_per_s": -1}, "--storage_mb_per_s must be a positive number"),
    ],
)
def test_bad_flags_are_named(link, keys, message):
    with pytest.raises(ValueError, match=message):
        preflight.preflight(diloco_config(link=link), jax.devices()[:1], **keys)


def test_an_island_of_two_hosts_is_sharded_over_both(tmp_path):
    assert layout(planned(Case("70B", "LoRA", "a100-40gb:2x4", island=True), tmp_path)[0]) == (2, 8, 1)
