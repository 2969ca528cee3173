"""The default run's eight models in a plain PyTorch loop, without an exchange or an input pipeline."""

import statistics
import time
from typing import Any

WORKERS = 8
IMAGES = 32  # of a worker
REPEATS = 100
BLOCKS = [(16, 16, 1), (16, 32, 2), (32, 64, 2)]  # input channels, output channels, stride


def resnet8() -> Any:
    from torch import nn

    def convolution(inputs: int, outputs: int, size: int, stride: int) -> list[nn.Module]:
        return [nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False), nn.BatchNorm2d(outputs)]

    class Residual(nn.ModuleList):
        def forward(self, images: Any) -> Any:
            branch, shortcut = self
            return branch(images) + shortcut(images)

    layers = [*convolution(1, 16, 3, 2), nn.ReLU()]
    for inputs, outputs, stride in BLOCKS:
        branch = [*convolution(inputs, outputs, 3, stride), nn.ReLU(), *convolution(outputs, outputs, 3, 1)]
        shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else []
        layers += [Residual([nn.Sequential(*branch), nn.Sequential(*shortcut)]), nn.ReLU()]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


def step() -> dict[str, float]:
    import torch

    models = torch.nn.ModuleList(resnet8() for _ in range(WORKERS))
    optimizer = torch.optim.SGD(models.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4)
    seconds = []
    for _ in range(REPEATS):
        batches = [(torch.randn(IMAGES, 1, 28, 28), torch.randint(10, (IMAGES,))) for _ in models]
        began = time.perf_counter()
        optimizer.zero_grad()
        for model, (images, labels) in zip(models, batches, strict=True):
            torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        seconds.append(time.perf_counter() - began)
    return {"step": statistics.median(seconds)}
