"""Lets a release store a run whose two hosts share no folder, as `make.py` stores those of one process.

PYTHONPATH=/tmp/0.14 python -P tests/released/hosts.py 0.14
"""

import pathlib
import sys
import tarfile
import tempfile

from benchmarks.faults.machines import Machines
from tests.released import make

HOSTS = (0, 1)
FLAGS = ["--task=task.py:make_task", "--config.model.options.width=8", "--lr=0.05", *make.SHORT.split()]


def main(version):
    with tempfile.TemporaryDirectory() as temporary:
        machines = Machines(pathlib.Path(temporary))
        ending = machines.train(HOSTS, FLAGS, devices=2)
        assert not any(ending.codes), ending.outputs
        with tarfile.open(make.HERE / f"{version}-hosts.tar.xz", "w:xz") as archive:
            for workdir in map(machines.workdir, HOSTS):
                make.keep_one_checkpoint(workdir.parent)
                archive.add(workdir, workdir.relative_to(temporary), filter=make.packed)


if __name__ == "__main__":
    main(sys.argv[1])
