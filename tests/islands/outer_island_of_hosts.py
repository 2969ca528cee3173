"""One process of an island that takes outer steps, for `test_hosts.py`: `PORT PROCESSES INDEX NAME FOLDER`."""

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


def main(port, processes, index, name, folder):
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
    island = islands.Island(islands.directory(folder / "roster"), name, like=params, algorithm=algorithm, tls=None)
    params = island.join(params, {})
    (folder / f"{name} has joined").touch()
    wait_for(folder, ["a has joined", "b has joined"])
    while island.clock < STEPS:
        due = time.monotonic() + 0.25
        params = jax.block_until_ready(step(params))
        params = island.exchange(params, params)
        time.sleep(max(due - time.monotonic(), 0))
    found = {
        "own": {key: np.asarray(x).tolist() for key, x in whole(params).items()},
        "places": [list(params[key].sharding.spec) for key in places],
        "status": island.status(),
    }
    found["slow"] = {key: x.tolist() for key, x in island.outer_state().slow.items()}
    found["mean"] = {key: np.asarray(x).tolist() for key, x in whole(island.finish(params).params).items()}
    (folder / f"{name}{index}.json").write_text(json.dumps(found))
    island.leave()


if __name__ == "__main__":
    main(*sys.argv[1:])
