"""A released version's run without a shared folder resumes. The oracle is how that version went on."""

import pytest

from benchmarks.faults.machines import Machines
from tests.released import hosts, make
from tests.released.archives import unpack_archive
from tests.trainer.helpers import read_rows


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("version", ["0.14"])
def test_the_hosts_go_on_from_their_parts(version, tmp_path):
    unpack_archive(make.HERE / f"{version}-hosts.tar.xz", tmp_path)
    machines = Machines(tmp_path)
    expected = read_rows(machines.workdir(0))
    ending = machines.train(hosts.HOSTS, hosts.FLAGS, devices=2)
    assert ending.codes == [0, 0], ending.outputs
    assert f"after step {make.KEPT_STEP}" in ending.outputs[0]
    for host in hosts.HOSTS:
        assert machines.steps(host) == [3, 6]
        for row, old in zip(read_rows(machines.workdir(host)), expected, strict=True):
            for key in {"step", "train/loss", "eval/mean/loss"} & old.keys():
                assert row[key] == pytest.approx(old[key], rel=1e-3), key  # processors round differently
