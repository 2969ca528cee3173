"""The last mean over all links, in virtual time."""

import asyncio
import collections
import weakref

import numpy as np
import pytest

from crossover_jax import whole
from crossover_jax.islands import Diloco, static
from crossover_jax.islands.lifecycle import ending, spreading
from crossover_jax.islands.simulated import Network, SimulatedIsland
from tests.islands.helpers import run
from tests.islands.outer_runs import Run

SIZE = 4099
FIRST = np.random.default_rng(0).standard_normal(SIZE, np.float32)
VALUES = FIRST + 0.01 * np.random.default_rng(1).standard_normal((4, SIZE), np.float32)
WEIGHTS = np.array([10.0, 3, 1, 2])


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(ending, "SMALL_MODEL_BYTES", 0)
    monkeypatch.setattr(spreading, "CHUNK", 600)


async def end(values=VALUES, dial_out="", references=(None,) * 4, dies=None):
    """The endings of the survivors, and the models that the busiest link has sent. One takes 8 s."""
    network = Network(latency=0.01, rate=FIRST.nbytes / 8, timeout=20.0, packet=256)
    roster = static({name: f"{name}:1" for name in "abcd" if name not in dial_out})
    made = []
    for name, weight, reference in zip("abcd", WEIGHTS, references, strict=True):
        keys = {"bind": None} if name in dial_out else {}
        keys |= {"weight": weight, "wire": "int4", "reference": reference, "reference_is_seeded": True}
        made.append(SimulatedIsland(network, roster, name, like=FIRST, cut=whole(), **keys))
    await asyncio.gather(*(island.joined(FIRST, {}) for island in made))
    await asyncio.sleep(3)

    async def finish(island, value):
        result = await island.finished(value, {"scalar": np.array(value[0]), "none": np.zeros((0, 2), np.float32)})
        await island.left()
        return result

    tasks = [asyncio.create_task(finish(*pair)) for pair in zip(made, values, strict=True)]
    if dies:
        index, seconds = dies
        await asyncio.sleep(seconds)
        tasks.pop(index).cancel()
        made[index].kill()
        network.dead.add(made[index].name)
    endings = await asyncio.wait_for(asyncio.gather(*tasks), 300)
    for each in endings:
        np.testing.assert_array_equal(each.params, endings[0].params)
    members = ["abcd".index(name) for name in endings[0].islands]
    mean = np.average(values[members], 0, WEIGHTS[members])
    np.testing.assert_allclose(endings[0].params, mean, atol=2e-6)
    np.testing.assert_allclose(endings[0].model_state["scalar"], mean[0], atol=1e-6)
    return "".join(endings[0].islands), max(network.sent.values()) / FIRST.nbytes


@pytest.mark.parametrize(("dial_out", "models"), [("", 1.5), ("a", 1.5), ("ac", 2.0)])
def test_all_links_share_the_weighted_mean(dial_out, models):
    assert run(end(dial_out=dial_out)) == ("abcd", pytest.approx(models, rel=0.01))


@pytest.mark.parametrize(("last", "models"), [(FIRST, 0.76), (np.nextafter(FIRST, 2 * FIRST), 1.5)])
def test_differences_halve_the_bytes_if_all_have_the_same_bits_of_the_reference(last, models):
    assert run(end(references=(FIRST, FIRST, FIRST, last))) == ("abcd", pytest.approx(models, rel=0.01))


@pytest.mark.parametrize(("wire", "models", "levels"), [("int2", 0.38, 127), (None, 0.76, 32767)])
def test_the_last_changes_of_coarse_outer_steps_travel_in_eight_bits(wire, models, levels):
    async def scene():
        islands = Run("abcd", algorithm=Diloco(every=4, wire=wire), shapes={"w": (SIZE,)})
        await islands.gather("abcd")
        values = islands.first["w"] + VALUES - FIRST
        endings = await asyncio.gather(
            *(islands[name].island.finished({"w": value}) for name, value in zip("abcd", values, strict=True))
        )
        return values, [each.params["w"] for each in endings], max(islands.network.sent.values())

    values, means, num_bytes = run(scene())
    assert all(np.array_equal(mean, means[0]) for mean in means)
    np.testing.assert_allclose(means[0], values.mean(0), atol=np.abs(VALUES - FIRST).max() / levels + 5e-7)
    assert num_bytes / FIRST.nbytes == pytest.approx(models, rel=0.01)


@pytest.mark.each_value_once
@pytest.mark.parametrize("index", [0, 2])
@pytest.mark.parametrize(("seconds", "reference"), [(1, None), (7, None), (11, None), (3.5, FIRST), (5.5, FIRST)])
def test_the_survivors_of_a_death_at_any_moment_have_one_mean(index, seconds, reference):
    names, _ = run(end(references=(reference,) * 4, dies=(index, seconds)))
    assert set(names) >= set("abcd") - {"abcd"[index]}


@pytest.mark.parametrize("factor", [np.nan, 1e6])
def test_bad_numbers_are_no_part_of_it(factor):
    values = VALUES.copy()
    values[1, -1] *= factor
    assert run(end(values, references=(FIRST,) * 4))[0] == "acd"


def test_a_leader_that_averages_alone_holds_three_models(monkeypatch):
    """So many does `preflight` count: its own, the sums, and one peer's."""
    buffers, counts = collections.defaultdict(list), []
    agree, fetch = ending.agree, ending._fetch

    def watched_agree(node, own, references, *args):
        buffers[node.name].append(weakref.ref(references.leaves[0]))
        return agree(node, own, references, *args)

    async def watched_fetch(node, peer, what, like):
        arrays = await fetch(node, peer, what, like)
        if node.name == "a" and arrays is not None:
            buffers["a"].append(weakref.ref(arrays[0]))
            counts.append(sum(buffer() is not None for buffer in buffers["a"]))
        return arrays

    monkeypatch.setattr(ending, "agree", watched_agree)
    monkeypatch.setattr(ending, "_fetch", watched_fetch)
    assert run(end(references=(FIRST,) * 4, dies=(3, 1)))[0] == "abc"
    assert counts == [1, 1]
