"""One process of an island of several hosts, for `test_hosts.py`: `PORT PROCESSES INDEX NAME FOLDER WIRE`."""

import json
import pathlib
import sys
import time

import jax
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import by_size, islands
from crossover_jax.islands.transfer import hosts

STEPS, DEVICES = 120, 2
NEWER, LEAD = 7.0, 10_000  # the last state of island a, and the training that it has more than b's


def ramp(shape):
    """All elements differ, so a misplaced one is noticed."""
    return np.linspace(1, 2, np.prod(shape), dtype=np.float32).reshape(shape)


def wait_for(folder, names):
    until = time.monotonic() + 60
    while not all((folder / name).exists() for name in names):
        assert time.monotonic() < until, names
        time.sleep(0.01)


def run_ahead(island, params, folder):
    """Train much more than the other island, and stay until that is back."""
    wait_for(folder, ["b0 has stopped"])
    params = island.exchange(params, params, delivered=LEAD)
    (folder / "a is ahead").touch()
    while not multihost_utils.process_allgather((folder / "b0 is back").exists()).any():
        params = island.exchange(params, params, delivered=0)
        time.sleep(0.01)
    return params


def fall_behind(island, params, folder, index):
    """The state after the first host was stopped, and the exchanges at which this host has learned of that."""
    counts = island.counts
    (folder / f"b{index} has stopped").touch()
    wait_for(folder, ["a is ahead"])
    island._watchdog._is_stale = index == "0"
    interruptions = []
    for number in range(4):
        try:
            params = island.exchange(params, params, delivered=0)
        except islands.LongAway:
            interruptions.append(number)
            params = island.join(params, counts)
    (folder / f"b{index} is back").touch()
    return params, interruptions


def main(port, processes, index, name, folder, wire):
    folder, hosts.PART_BYTES = pathlib.Path(folder), 100  # a state of 612 bytes travels in seven parts
    jax.distributed.initialize(f"127.0.0.1:{port}", int(processes), int(index))
    mesh = Mesh(jax.devices()[::-1], ("d",), axis_types=(AxisType.Auto,))  # not in the processes' order
    places = {"sharded": NamedSharding(mesh, P("d")), "replicated": NamedSharding(mesh, P())}
    shapes = {"sharded": (2 * len(jax.devices()), 3), "replicated": (129,)}

    def placed(value):
        return {
            key: jax.make_array_from_callback(shapes[key], place, lambda i, key=key: (value * ramp(shapes[key]))[i])
            for key, place in places.items()
        }

    def values(params):
        return {key: np.asarray(whole(params)[key], np.float64).tolist() for key in places}

    whole = jax.jit(lambda tree: tree, out_shardings=NamedSharding(mesh, P()))
    add = jax.jit(lambda tree, update: jax.tree.map(lambda x, u: x + u, tree, update), out_shardings=places)
    params = placed(0.0)
    island = islands.Island(
        islands.directory(folder / "roster"), name, like=params, cut=by_size(3), wire=wire or None, tls=None, rounds=2
    )
    if name == "b":
        wait_for(folder, ["a has begun"])
    params = island.join(params)
    start, life = values(params), island.life
    update = placed({"a": 1.0, "b": -2.0}[name])
    for step in range(STEPS):
        if step < STEPS // 2:
            params = add(params, update)
        params = island.exchange(params, params)
        assert island.clock >= step
        if step == 0 and index == "0":
            (folder / f"{name} has begun").touch()
        if step == 0 and name == "a":
            # A newcomer gets its state during an exchange, so all hosts must call `exchange` equally often.
            while not (island.clock > step + 1):
                params = island.exchange(params, params, delivered=0)
        # The clock counts both islands' steps. One that ran ahead would end before the other's updates are mixed.
        while island.clock < 2 * step:
            time.sleep(0.01)
            params = island.exchange(params, params, delivered=0)
        time.sleep(0.01)
    island._node.ledger.is_offered = lambda segment: False
    (folder / f"{name}{index} is quiet").touch()
    wait_for(folder, [f"{n}{i} is quiet" for n in "ab" for i in range(int(processes))])
    time.sleep(0.5)
    params = island.exchange(params, params, delivered=0)
    found = {
        "life": life,
        "start": start,
        "end": values(params),
        "places": [list(params[key].sharding.spec) for key in places],
        "status": island.status(),
    }
    if name == "a":
        params = run_ahead(island, placed(NEWER), folder)
    else:
        params, found["away"] = fall_behind(island, params, folder, index)
    found["last"] = values(params)
    (folder / f"{name}{index}.json").write_text(json.dumps(found))
    island.leave()


if __name__ == "__main__":
    main(*sys.argv[1:])
