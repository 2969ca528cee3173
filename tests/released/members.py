"""Lets a release store what `islands.Member` adds to a trainer's checkpoints, between two outer steps.

PYTHONPATH=/tmp/0.8 python -P tests/released/members.py 0.8
"""

import pathlib
import sys
import tarfile
import tempfile
import time

import jax.numpy as jnp
import numpy as np
import optax

from crossover_jax import islands

HERE = pathlib.Path(__file__).parent
SAVED_STEP = 1
OPTIMIZER = optax.sgd(optax.linear_schedule(0.1, 0.0, 10_000))


def started(folder, params, step):
    """A run's only member, and its parameters and optimizer state."""
    roster = islands.directory(folder / "roster")
    member = islands.Member(roster, "a", index=0, num_islands=1, tls=None, algorithm=islands.Diloco(every=8))
    params = jnp.asarray(params)
    return member, member.start(params, OPTIMIZER.init(params), num_steps=10_000, checkpoints=folder / "a", step=step)


def anonymous(entry):
    return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main(version):
    with tempfile.TemporaryDirectory() as temporary:
        folder = pathlib.Path(temporary)
        member, (params, opt_state) = started(folder, np.zeros(64, np.float32), step=0)
        for _ in range(100):
            updates, opt_state = OPTIMIZER.update(jnp.linspace(1, 2, 64), opt_state)
            params, opt_state = member.after_step(params + updates, opt_state)
            time.sleep(0.05)
        time.sleep(2)  # until the outer steps that are in flight have ended
        member.save(SAVED_STEP)
        outer = member.island.outer_state()
        np.savez(
            folder / "saved.npz", params=params, slow=outer.slow, momentum=outer.momentum, run_step=member.run_step
        )
        member.leave()
        with tarfile.open(HERE / f"{version}-member.tar.xz", "w:xz") as archive:
            for part in ("a", "saved.npz"):
                archive.add(folder / part, part, filter=anonymous)


if __name__ == "__main__":
    main(sys.argv[1])
