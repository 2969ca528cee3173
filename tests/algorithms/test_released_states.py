"""States that a user's own orbax code saved under released versions. The oracle is how those versions went on."""

import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

import crossover_jax as cj
from tests.released import make
from tests.released import own_states as program
from tests.released.archives import unpack_archive

STATES = [(archive, name) for archive, names in make.OWN_STATES.items() for name in names]
CONVERTED = [(archive, name) for archive, name in STATES if archive.startswith(("0.9-", "0.11-", "0.12-"))]


@pytest.mark.parametrize(("archive", "name"), [state for state in STATES if state not in CONVERTED])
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
    unpack_archive(make.HERE / f"{archive}.tar.xz", tmp_path)
    tx = program.OPTIMIZERS[name]()
    with ocp.StandardCheckpointer() as checkpointer:
        stored = checkpointer.restore(tmp_path / name / "state")
    params = cj.mean_over_workers(stored[0])
    state = cj.load_adamw_state(cj.copies((params, tx.init(params)), program.WORKERS), stored)

    moment = "trace" if name == "with_crossover" else "nu"
    (expected,) = (leaf for key, leaf in make.by_name(stored).items() if key.endswith(f"/{moment}/w"))
    np.testing.assert_array_equal(optax.tree.get(state[1], moment)["w"], expected)
    _, losses = program.train(tx, state, range(program.SAVED_STEP, program.STEPS))
    earlier = np.load(tmp_path / name / "losses.npy")
    assert losses[0] == pytest.approx(earlier[0], rel=1e-5)
    # The shared moment lengthens the steps of the weights that are furthest off, so the loss falls a little faster.
    assert np.all((0.85 * earlier < losses) & (losses < 1.03 * earlier))


def test_another_optimizer_or_number_of_workers_is_refused(tmp_path):
    unpack_archive(make.HERE / "0.12-own-states.tar.xz", tmp_path)
    with ocp.StandardCheckpointer() as checkpointer:
        stored = checkpointer.restore(tmp_path / "crossover_adamw/state")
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
