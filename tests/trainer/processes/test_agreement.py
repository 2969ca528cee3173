import concurrent.futures
import importlib
import threading

import jax
import numpy as np
import pytest

agreement = importlib.import_module("crossover_jax.trainer.processes.agreement")


@pytest.mark.parametrize("seeds", [(0, 0, 0), (0, 1234, 0)])
def test_reports_are_sent_only_if_they_differ(seeds, monkeypatch):
    """Threads stand for the processes."""
    barrier, local, posted, sizes = threading.Barrier(3, timeout=60), threading.local(), [None] * 3, []

    def fetch(array):
        posted[local.index] = array
        sizes.append(array.nbytes)
        barrier.wait()
        gathered = np.stack(posted).ravel()
        barrier.wait()
        return gathered

    def start(index):
        local.index = index
        with agreement.agreement() as fields:
            fields["seed"] = seeds[index]

    monkeypatch.setattr(agreement, "fetch", fetch)
    monkeypatch.setattr(jax, "process_count", lambda: 3)
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        errors = [future.exception() for future in [pool.submit(start, index) for index in range(3)]]
    if any(seeds):
        assert all("seed is 0 on processes 0, 2 and 1234 on process 1" in str(error) for error in errors)
    else:
        assert (errors, sizes) == ([None] * 3, [16] * 3)
