"""PyTorch's contenders on Gloo: `local` sends nothing, and `decent` is Decent-DP with one peer per step.

PyTorch is imported where it is used, so that our own hosts need none.
"""

from typing import Any

from benchmarks.network import hosts
from benchmarks.network.defaults.job import LEARNING_RATE, MOMENTUM, Job, batch_of, first_layers


def join(host: int, num_hosts: int) -> None:
    import torch

    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"tcp://{hosts.address(0)}:9000", rank=host, world_size=num_hosts)


def perceptron(job: Job) -> Any:
    import torch

    modules = []
    for kernel, bias in first_layers(job):
        linear = torch.nn.Linear(*kernel.shape)
        linear.load_state_dict({"weight": torch.tensor(kernel.T), "bias": torch.tensor(bias)})
        modules += [linear, torch.nn.ReLU()]
    return torch.nn.Sequential(*modules[:-1])


class Training:
    """A `Contender`."""

    def __init__(self, name: str, job: Job, host: int):
        import torch
        from decent_dp.ddp import DecentralizedDataParallel

        def optimizer_of(named_parameters: Any) -> Any:
            return torch.optim.SGD([parameter for _, parameter in named_parameters], LEARNING_RATE, MOMENTUM)

        self._inputs, self._labels = map(torch.tensor, batch_of(host))
        self._loss = torch.nn.CrossEntropyLoss()
        self._barrier = torch.distributed.barrier
        self._model = perceptron(job)
        self._optimizer = None
        if name == "decent":  # it steps as the gradients come
            self._model = DecentralizedDataParallel(self._model, optim_fn=optimizer_of, topology="one-peer-exp")
        else:
            self._optimizer = optimizer_of(self._model.named_parameters())

    def step(self) -> None:
        logits = self._model(self._inputs)
        self._model.zero_grad()
        self._loss(logits, self._labels).backward()
        if self._optimizer is not None:
            self._optimizer.step()

    def finish(self) -> None:
        # Decent-DP waits for its messages only in the next step, and has no public name for them.
        for work in getattr(self._model, "_comm_ops", ()):
            if work is not None:
                work.wait()
        self._barrier()
