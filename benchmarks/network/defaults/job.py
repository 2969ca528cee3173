"""What all contenders have in common: hosts, model, example and optimizer."""

import itertools
from typing import NamedTuple, Protocol

import numpy as np

IN_TORCH = ("local", "decent")
INPUTS = 784
CLASSES = 10
HIDDEN_LAYERS = 4
LEARNING_RATE = 1e-5  # so small that the one example is never learnt: tiny gradients would be slow to compute
MOMENTUM = 0.9


class Job(NamedTuple):
    width: int  # of the hidden layers
    steps: int  # of a timed series
    num_hosts: int = 8
    rate: str = "200mbit"
    compute_seconds: float = 0.0  # of a step without an exchange, from which the advice follows


class Contender(Protocol):
    """The training of one host."""

    def step(self) -> None:
        """It may return while its messages are in flight."""

    def finish(self) -> None:
        """Wait for all messages, and for all hosts."""


def first_layers(job: Job) -> list[tuple[np.ndarray, np.ndarray]]:
    """Kernel and bias of each layer."""
    rng = np.random.default_rng(0)
    sizes = [INPUTS, *[job.width] * HIDDEN_LAYERS, CLASSES]
    return [
        (rng.normal(0, np.sqrt(2 / inputs), (inputs, outputs)).astype(np.float32), np.zeros(outputs, np.float32))
        for inputs, outputs in itertools.pairwise(sizes)
    ]


def batch_of(host: int) -> tuple[np.ndarray, np.ndarray]:
    """Inputs and label of a host's one example."""
    rng = np.random.default_rng([1, host])
    return rng.standard_normal((1, INPUTS), np.float32), rng.integers(CLASSES, size=1)
