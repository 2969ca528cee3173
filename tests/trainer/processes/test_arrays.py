"""`fetch` across two real processes, against the numpy arrays that were placed."""

import socket
import subprocess
import sys

PROGRAM = """
import sys
import jax, numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec as P

jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]), cluster_detection_method="deactivate")
from crossover_jax.trainer.processes import arrays

devices = np.array(jax.devices())
rng, n = np.random.default_rng(0), len(devices)
shapes = {"a": (n,), "b": (n, 3, 2), "c": (n, 5), "empty": (n, 0)}
values = {name: rng.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}
values["count"] = np.arange(n, dtype=np.int32)
placed = arrays.place(values, NamedSharding(Mesh(devices, ("worker",)), P("worker")))
gather, calls = multihost_utils.process_allgather, []
multihost_utils.process_allgather = lambda x, **options: calls.append(x) or gather(x, **options)
fetched = arrays.fetch(placed)
jax.tree.map(lambda x, y: np.testing.assert_array_equal(x, y, strict=True), fetched, values)
assert len(calls) == 3, calls  # the floats, the integers, and the empty array
"""


def test_small_arrays_of_one_dtype_are_gathered_together():
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    command = [sys.executable, "-c", PROGRAM, address]
    processes = [subprocess.Popen([*command, index], stderr=subprocess.PIPE, text=True) for index in "01"]
    errors = [process.communicate(timeout=300)[1] for process in processes]
    assert [process.returncode for process in processes] == [0, 0], errors
