"""A `Member` resumes from what the members of every release stored."""

import numpy as np
import pytest

from tests.released import members
from tests.released.archives import unpack_archive


@pytest.mark.parametrize("version", ["0.8", "0.9", "0.10", "0.11", "0.12", "0.13", "0.14"])
def test_a_member_resumes_with_the_outer_state_that_it_saved(version, tmp_path):
    unpack_archive(members.HERE / f"{version}-member.tar.xz", tmp_path)
    saved = dict(np.load(tmp_path / "saved.npz"))
    assert np.abs(saved["momentum"]).min() > 0
    assert (saved["slow"] != saved["params"]).any()

    member, _ = members.started(tmp_path, saved["params"], members.SAVED_STEP)
    try:
        outer_state = member.island.outer_state()
        assert member.run_step == saved["run_step"] > 0
        np.testing.assert_array_equal(outer_state.slow, saved["slow"])
        np.testing.assert_array_equal(outer_state.momentum, saved["momentum"])
    finally:
        member.leave()
