"""The benchmark of the default step: both frameworks train one model, and its clock is fair to overlap."""

import jax
import numpy as np
import pytest

from benchmarks.network.defaults import host, in_jax, in_torch
from benchmarks.network.defaults.job import Job, batch_of, first_layers

pytestmark = pytest.mark.tools


def test_the_model_of_pytorch_has_the_gradient_of_ours():
    torch = pytest.importorskip("torch", reason="needs the extra `peers`")
    job = Job(width=12, steps=1)
    inputs, labels = batch_of(3)
    model = in_torch.perceptron(job)
    torch.nn.functional.cross_entropy(model(torch.tensor(inputs)), torch.tensor(labels)).backward()
    grads = jax.tree.leaves(jax.grad(in_jax.loss)(first_layers(job), inputs, labels))
    for grad, parameter in zip(grads, model.parameters(), strict=True):
        np.testing.assert_allclose(grad.T, parameter.grad.numpy(), atol=1e-5)


@pytest.mark.parametrize(("compute", "transfer"), [(2, 5), (8, 5)])
def test_a_message_that_the_next_step_hides_costs_nothing(compute, transfer, monkeypatch):
    class Overlapping:
        now = arrival = 0

        def step(self):
            self.now = max(self.now + compute, self.arrival)
            self.arrival = self.now + transfer

        def finish(self):
            self.now = self.arrival

    contender = Overlapping()
    monkeypatch.setattr(host.time, "perf_counter", lambda: contender.now)
    assert host.step_seconds(contender, 4) == max(compute, transfer)
