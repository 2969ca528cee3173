"""States that a user's own orbax code saved under released versions. The oracle is how those versions went on."""

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

import crossover_jax as cj
from tests.released import make
from tests.released import own_states as program
from tests.released.archives import unpack_archive

STATES = [(archive, name) for archive, names in make.OWN_STATES.items() for name in names]
UNCHANGED = [("0.13-own-states", "gossip_adamw"), ("0.13-more-states", "pure")]
UNCHANGED += [state for state in STATES if state[0] == "0.14-own-states"]
CONVERTED = [state for state in STATES if state not in UNCHANGED and state[1] != "muon"]


def restore(archive, name, folder):
    unpack_archive(make.HERE / f"{archive}.tar.xz", folder)
    with ocp.StandardCheckpointer() as checkpointer:
        return checkpointer.restore(folder / name / "state")


def convert(stored, tx):
    params = cj.mean_over_workers(stored[0])
    return cj.load_adamw_state(cj.copies((params, tx.init(params)), program.WORKERS), stored)


def find(tree, ending):
    (leaf,) = (leaf for key, leaf in make.by_name(tree).items() if key.endswith(ending))
    return leaf


def read_signal_shares(state):
    """The share of the signal in the second moments of `b` and `w`, for each worker."""
    if any(key.endswith("/noise") for key in make.by_name(state)):
        return 1 - find(state, "/noise")
    totals = find(state, "/nu/b").sum(1), find(state, "/nu/w").sum((1, 2))
    return np.stack([find(state, f"/signal/{i}") / total for i, total in enumerate(totals)], 1).clip(0, 1)


@pytest.mark.parametrize(("archive", "name"), UNCHANGED)
def test_it_restores_into_a_new_state_and_goes_on_as_in_that_version(archive, name, tmp_path):
    unpack_archive(make.HERE / f"{archive}.tar.xz", tmp_path)
    tx = program.OPTIMIZERS[name]()
    with ocp.StandardCheckpointer() as checkpointer:
        like = cj.abstract_copies((program.PARAMS, tx.init(program.PARAMS)), program.WORKERS)
        state = checkpointer.restore(tmp_path / name / "state", like)
    _, losses = program.train(tx, state, range(program.SAVED_STEP, program.STEPS))
    np.testing.assert_allclose(losses, np.load(tmp_path / name / "losses.npy"), rtol=1e-3)


@pytest.mark.parametrize(("archive", "name"), CONVERTED)
def test_it_converts_as_the_changelog_says_and_goes_on_without_a_jump(archive, name, tmp_path):
    stored, tx = restore(archive, name, tmp_path), program.OPTIMIZERS[name]()
    state = convert(stored, tx)

    moment = "/trace/w" if name == "with_crossover" else "/nu/w"
    np.testing.assert_array_equal(find(state, moment), find(stored, moment))
    if name != "with_crossover":
        np.testing.assert_allclose(read_signal_shares(state), read_signal_shares(stored), atol=1e-6)
    _, losses = program.train(tx, state, range(program.SAVED_STEP, program.STEPS))
    earlier = np.load(tmp_path / name / "losses.npy")
    assert losses[0] == pytest.approx(earlier[0], rel=1e-5)
    # The shared moment lengthens the steps of the weights that are furthest off, so the loss falls a little faster.
    assert np.all((0.85 * earlier < losses) & (losses < 1.03 * earlier))


@pytest.mark.parametrize(
    ("archive", "was", "now"),
    [("0.13-own-states", "crossover_adamw", "pure"), ("0.13-more-states", "pure", "crossover_adamw")],
)
def test_pure_gossip_and_the_default_convert_into_each_other_and_back(archive, was, now, tmp_path):
    state = stored = restore(archive, was, tmp_path)
    earlier = np.load(tmp_path / was / "losses.npy")
    for name in now, was:
        tx = program.OPTIMIZERS[name]()
        state = convert(state, tx)
        np.testing.assert_array_equal(find(state, "/mu/w"), find(stored, "/mu/w"))
        np.testing.assert_allclose(read_signal_shares(state), read_signal_shares(stored), atol=1e-5)
        copy = jax.tree.map(jax.numpy.copy, state)
        losses = program.train(tx, copy, range(program.SAVED_STEP, program.STEPS))[1]
        np.testing.assert_allclose(losses, earlier, rtol=0.15)


def test_frozen_leaves_keep_their_places_among_the_shares_of_noise():
    params = {"a": None, "b": np.ones(2, np.float32), "c": None, "d": np.ones(3, np.float32)}
    pure, default = (cj.crossover_adamw(0.1, rank=rank).init(params) for rank in (0, None))
    stored = optax.tree.set(pure, nu=params, signal=tuple(np.float32([0, 0.5, 0, 1.5])))
    np.testing.assert_allclose(find(cj.load_adamw_state(default, stored), "/noise"), [0, 0.75, 0, 0.5])


def test_optax_s_muon_under_gossip_goes_on_as_crossover_muon(tmp_path):
    stored, tx = restore("0.13-more-states", "muon", tmp_path), cj.crossover_muon(program.SCHEDULE)
    state = convert(stored, tx)
    for ending in "/mu/w", "/mu/b", "/nu/b", "/muon/inner_state/3/count":
        np.testing.assert_array_equal(find(state, ending), find(stored, ending))
    _, losses = program.train(tx, state, range(program.SAVED_STEP, program.STEPS))
    earlier = np.load(tmp_path / "muon/losses.npy")
    assert losses[0] == pytest.approx(earlier[0], rel=1e-5)
    assert np.all((0.85 * earlier < losses) & (losses < 1.03 * earlier))


@pytest.mark.parametrize("clip", [optax.clip_by_global_norm, cj.clip_by_global_norm])
@pytest.mark.parametrize(
    ("plain", "call"), [(optax.contrib.muon, cj.crossover_muon), (optax.adamw, cj.crossover_adamw)]
)
def test_a_plain_loop_s_state_goes_on_with_its_next_step(plain, call, clip):
    old = optax.chain(clip(1.0), plain(program.SCHEDULE))
    new = optax.chain(cj.clip_by_global_norm(1.0), call(program.SCHEDULE))
    params, stored = program.PARAMS, old.init(program.PARAMS)
    grads = [{"w": y[:12], "b": y[12]} for y in program.Y[:4]]
    for grad in grads[:3]:
        _, stored = jax.jit(old.update)(grad, stored, params)
    state = cj.load_adamw_state(new.init(params), stored)
    assert state[1].count == 3
    found, _ = cj.per_worker(new.update, 2, donate=False)(*cj.copies((grads[3], state, params), 2))
    for name, expected in jax.jit(old.update)(grads[3], stored, params)[0].items():
        np.testing.assert_allclose(found[name][0], expected, atol=1e-5)


def test_another_optimizer_or_number_of_workers_is_refused(tmp_path):
    stored = restore("0.12-own-states", "crossover_adamw", tmp_path)
    for name, workers, message in (
        ("with_crossover", 8, "only one of them has"),
        ("crossover_adamw", 4, "as many workers"),
    ):
        state = cj.copies((program.PARAMS, program.OPTIMIZERS[name]().init(program.PARAMS)), workers)
        with pytest.raises(ValueError, match=message):
            cj.load_adamw_state(state, stored)


def test_the_state_of_plain_adamw_under_gossip_keeps_its_moments():
    """Version 0.12 only warned of `with_crossover(optax.adamw(...))`, whose state this is."""
    plain = cj.as_optax(cj.crossover_sgd(optax.adamw(program.SCHEDULE), program.WORKERS, wire="int8", overlap=True))
    first = cj.copies((program.PARAMS, plain.init(program.PARAMS)), program.WORKERS)
    stored, earlier = program.train(plain, first, range(program.SAVED_STEP))
    tx, params = cj.crossover_adamw(program.SCHEDULE), cj.mean_over_workers(stored[0])
    state = cj.load_adamw_state(cj.copies((params, tx.init(params)), program.WORKERS), stored)
    np.testing.assert_array_equal(optax.tree.get(state[1], "nu")["w"], optax.tree.get(stored[1], "nu")["w"])
    assert max(program.train(tx, state, range(program.SAVED_STEP, program.STEPS))[1]) < max(earlier[-5:])
