"""States that a user's own orbax code saved under released versions. The oracle is how those versions went on."""

import numpy as np
import orbax.checkpoint as ocp
import pytest

import crossover_jax as cj
from tests.released import make
from tests.released import own_states as program
from tests.released.archives import unpack_archive

# Today's Adam estimates the mean gradient's norm otherwise than these did, so its steps are not quite as long.
OTHER_ESTIMATOR = {("0.9-own-states", "gossip_adamw"), ("0.11-own-states", "crossover_adamw")}


@pytest.mark.parametrize(("archive", "name"), [(key, name) for key, names in make.OWN_STATES.items() for name in names])
def test_it_restores_as_the_guide_says_and_goes_on_as_that_version_did(archive, name, tmp_path):
    unpack_archive(make.HERE / f"{archive}.tar.xz", tmp_path)
    tx = program.OPTIMIZERS[name]()
    shapes = cj.abstract_copies((program.PARAMS, tx.init(program.PARAMS)), program.WORKERS)
    with ocp.StandardCheckpointer() as checkpointer:
        state = checkpointer.restore(tmp_path / name / "state", shapes)
    _, losses = program.train(tx, state, range(program.SAVED_STEP, program.STEPS))
    tolerance = 0.03 if (archive, name) in OTHER_ESTIMATOR else 1e-3
    np.testing.assert_allclose(losses, np.load(tmp_path / name / "losses.npy"), rtol=tolerance)
