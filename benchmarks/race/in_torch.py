"""The peers: the trainer's decoder in PyTorch, under DDP, Decent-DP or local SGD, on the inputs from `in_jax`."""

import os
import pathlib
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from decent_dp.ddp import DecentralizedDataParallel
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging import averagers, utils

from benchmarks.race.runs import MUON, Result, Run, host_main, step_seconds

QKV = ("query", "key", "value")


class Decoder(torch.nn.Module):
    """Computes the mean loss of `crossover_jax.trainer.models.decoder`."""

    def __init__(self, inputs: Mapping[str, np.ndarray]):
        super().__init__()
        weights = {name.removeprefix("weights/"): torch.tensor(x) for name, x in inputs.items() if "weights/" in name}
        num_layers, _, self.num_heads, head_size = weights["query"].shape
        weights |= {name: weights[name].flatten(2) for name in QKV}
        weights["out"] = weights["out"].flatten(1, 2)
        self.embedding = torch.nn.Parameter(weights.pop("embedding"))
        norm, head = weights.pop("norm"), weights.pop("head")
        self.layers = torch.nn.ModuleList(
            torch.nn.ParameterDict({name: x[i].clone() for name, x in weights.items()}) for i in range(num_layers)
        )
        self.norm, self.head = torch.nn.Parameter(norm), torch.nn.Parameter(head)
        frequency = 10_000.0 ** (-torch.arange(0, head_size, 2) / head_size)
        angle = torch.outer(torch.arange(inputs["batches"].shape[-1]), frequency)
        self.cos, self.sin = angle.cos(), angle.sin()

    def forward(self, tokens: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        x = F.embedding(tokens, self.embedding)
        for p in self.layers:
            y = rms_norm(x, p["attention_norm"])
            q, k, v = ((y @ p[name]).unflatten(2, (self.num_heads, -1)).transpose(1, 2) for name in QKV)
            y = F.scaled_dot_product_attention(self.apply_rope(q), self.apply_rope(k), v, is_causal=True)
            x = x + y.transpose(1, 2).flatten(2) @ p["out"]
            y = rms_norm(x, p["mlp_norm"])
            x = x + (F.silu(y @ p["gate"]) * (y @ p["up"])) @ p["down"]
        return F.cross_entropy((rms_norm(x, self.norm) @ self.head).flatten(0, 1), labels.flatten())

    def apply_rope(self, x: torch.Tensor) -> torch.Tensor:
        a, b = x.chunk(2, dim=-1)
        return torch.cat([a * self.cos - b * self.sin, b * self.cos + a * self.sin], dim=-1)


def rms_norm(x: torch.Tensor, scale: torch.Tensor) -> torch.Tensor:
    return F.rms_norm(x, scale.shape, scale, eps=1e-6)


class Combined(torch.optim.Optimizer):
    """Steps several optimizers as one, which is what a schedule and Decent-DP take."""

    def __init__(self, parts: Sequence[torch.optim.Optimizer]):
        super().__init__([group for part in parts for group in part.param_groups], {})
        self.parts = parts

    def step(self, closure: Any = None) -> Any:
        for part in self.parts:
            part.step(closure)


def make_optimizer(
    run: Run, inputs: Mapping[str, np.ndarray], named: Iterable[tuple[str, torch.Tensor]]
) -> torch.optim.Optimizer:
    """Build AdamW, or like the trainer Muon for the layers' matrices and AdamW for the rest."""
    decay = MUON["muon.weight_decay"] if run.has_muon else inputs["weight_decay"].item()
    params = dict(named)
    matrices = [name for name, x in params.items() if run.has_muon and "layers." in name and x.ndim == 2]
    hidden = [params.pop(name) for name in matrices]
    groups = [{"params": [x for x in params.values() if x.ndim == n], "weight_decay": decay * (n == 2)} for n in (1, 2)]
    adamw = torch.optim.AdamW(groups, lr=run.learning_rate, betas=tuple(inputs["betas"].tolist()), fused=True)
    if not hidden:
        return adamw
    muon = torch.optim.Muon(hidden, lr=run.learning_rate, weight_decay=decay, adjust_lr_fn="match_rms_adamw")
    return Combined([muon, adamw])


def with_ddp(model: Decoder, *, bucket_mb: float, rank: int | None = None) -> torch.nn.Module:
    """Average gradients in float16, or by PowerSGD of this rank, with error feedback and warm start."""
    wrapped = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True)
    if rank is None:
        wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
    else:
        state = powerSGD_hook.PowerSGDState(
            None, rank, start_powerSGD_iter=2, orthogonalization_epsilon=1e-8, batch_tensors_with_same_shape=True
        )
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped


def join(host: int, num_hosts: int) -> None:
    torch.set_num_threads(1)  # the hosts outnumber the cores
    dist.init_process_group("gloo", rank=host, world_size=num_hosts)


def train(run: Run, host: int, folder: pathlib.Path) -> Result:
    inputs = dict(np.load(folder / "inputs.npz"))
    rates, clip_norm = inputs["schedule"].tolist(), inputs["clip_norm"].item()

    def make_schedule(optimizer: torch.optim.Optimizer) -> Any:
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: rates[min(step, run.steps - 1)])

    model = wrapped = Decoder(inputs)
    if run.method == "decent":  # it clips and steps by itself, during the backward pass
        wrapped = DecentralizedDataParallel(
            model,
            partial(make_optimizer, run, inputs),
            make_schedule,
            topology="one-peer-exp",
            grad_clip_norm=clip_norm,
            bucket_size_in_mb=run.options["bucket_mb"],
        )
    else:
        optimizer = make_optimizer(run, inputs, model.named_parameters())
        schedule = make_schedule(optimizer)
        if run.method == "local_sgd":
            averager = averagers.PeriodicModelAverager(run.options["period"], warmup_steps=run.options["period"] - 1)
        elif run.method != "alone_torch":
            wrapped = with_ddp(model, **run.options)
    ends = []
    for tokens, labels in torch.tensor(inputs["batches"][:, :, host]).long():
        wrapped(tokens, labels).backward()
        if run.method != "decent":
            torch.nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
            optimizer.step()
            if run.method == "local_sgd":  # it skips parameters that have no gradient
                averager.average_parameters(model.parameters())
            optimizer.zero_grad()
            schedule.step()
        ends.append(time.perf_counter())
    if run.method == "decent":
        wrapped.global_avg()
    elif run.method == "local_sgd":
        utils.average_parameters(model.parameters(), dist.group.WORLD)
    with torch.no_grad():
        held_out = model(*torch.tensor(inputs["held_out"]).long()).item()
    dist.barrier()
    return Result(run.arm, step_seconds(ends), held_out)


if __name__ == "__main__":
    host_main(join, train)
    os._exit(0)  # destroying Gloo's groups can hang
