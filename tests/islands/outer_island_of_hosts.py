"""One process of an island that takes outer steps, for `test_hosts.py`: `PORT PROCESSES INDEX NAME FOLDER LATE`."""

import json
import pathlib
import sys
import time

import jax
import numpy as np
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import islands
from tests.islands.island_of_hosts import ramp, wait_for

SHAPES = {"sharded": (1024, 3), "replicated": (129,)}
TARGETS = {"a": 1.0, "b": 3.0}
STEPS = 240  # of both together


def main(port, processes, index, name, folder, late):
    folder = pathlib.Path(folder)
    if int(processes) > 1:
        jax.distributed.initialize(f"127.0.0.1:{port}", int(processes), int(index))
    mesh = Mesh(jax.devices()[::-1], ("d",), axis_types=(AxisType.Auto,))
    places = {"sharded": NamedSharding(mesh, P("d")), "replicated": NamedSharding(mesh, P())}
    whole = jax.jit(lambda tree: tree, out_shardings=NamedSharding(mesh, P()))
    params = jax.jit(lambda: {key: 0 * ramp(shape) for key, shape in SHAPES.items()}, out_shardings=places)()
    step = jax.jit(
        lambda tree: {key: x + 0.1 * (TARGETS[name] * ramp(x.shape) - x) for key, x in tree.items()},
        out_shardings=places,
    )
    algorithm = islands.Diloco(every=8, wire="int8")
    keys = {"algorithm": algorithm, "tls": None, "donate": True, "buffer": 1}
    island = islands.Island(islands.directory(folder / "roster"), name, like=params, **keys)
    if name == late:
        wait_for(folder, ["training"])
    params = island.join(params, None if name == late else {})
    first = np.asarray(whole(params)["sharded"]).tolist()
    while not late and index == "0" and len(island._exchange._background.present) < 2:  # or both would own all parts
        time.sleep(0.05)
    (folder / f"{name}{index} has joined").touch()
    wait_for(folder, [] if late else ["a0 has joined", "b0 has joined"])
    delivered = {"": 1, name: 2}.get(late, 1e-3)  # the run lasts until the late island has done its steps
    while island.clock < STEPS:
        due = time.monotonic() + 0.25
        params = jax.block_until_ready(step(params))
        params = island.exchange(params, params, delivered=delivered)
        if island.status()["tick"] > 24:
            (folder / "training").touch()
        time.sleep(max(due - time.monotonic(), 0))
    found = {
        "first": first,
        "own": {key: np.asarray(x).tolist() for key, x in whole(params).items()},
        "places": [list(params[key].sharding.spec) for key in places],
        "status": island.status(),
    }
    found["slow"] = {key: np.asarray(x).tolist() for key, x in whole(island.outer_state().slow).items()}
    found["mean"] = {key: np.asarray(x).tolist() for key, x in whole(island.finish(params).params).items()}
    (folder / f"{name}{index}.json").write_text(json.dumps(found))
    island.leave()


if __name__ == "__main__":
    main(*sys.argv[1:])
