"""One replica of torchft's DiLoCo, with the model, text, optimizers and schedule of ours: `FOLDER INDEX`."""

import datetime
import math
import pathlib
import sys
import time

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

from benchmarks.spot.settings import B2, EVERY, HOSTS, PORT, WARMUP, WEIGHT_DECAY, Settings

LAYERS, WIDTH, HEADS, MLP_WIDTH, BYTES = 4, 128, 4, 448, 256
TIMEOUT = datetime.timedelta(seconds=10)  # as that of our links
DELAY = 2


def linear(inputs: int, outputs: int, scale: float = 1.0) -> nn.Linear:
    layer = nn.Linear(inputs, outputs, bias=False)
    nn.init.normal_(layer.weight, std=scale / math.sqrt(inputs))
    return layer


def rotated(x: torch.Tensor) -> torch.Tensor:
    sequence, size = x.shape[-2:]
    angle = torch.outer(torch.arange(sequence), 10_000.0 ** (-torch.arange(0, size, 2) / size))
    a, b = x.chunk(2, dim=-1)
    return torch.cat([a * angle.cos() - b * angle.sin(), b * angle.cos() + a * angle.sin()], -1)


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        residual = 1 / math.sqrt(2 * LAYERS)
        self.attention_norm, self.mlp_norm = nn.RMSNorm(WIDTH, eps=1e-6), nn.RMSNorm(WIDTH, eps=1e-6)
        self.qkv, self.out = linear(WIDTH, 3 * WIDTH), linear(WIDTH, WIDTH, residual)
        self.gate_and_up, self.down = linear(WIDTH, 2 * MLP_WIDTH), linear(MLP_WIDTH, WIDTH, residual)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(self.attention_norm(x)).unflatten(-1, (3 * HEADS, -1)).transpose(1, 2).chunk(3, dim=1)
        y = functional.scaled_dot_product_attention(rotated(q), rotated(k), v, is_causal=True)
        x = x + self.out(y.transpose(1, 2).flatten(2))
        gate, up = self.gate_and_up(self.mlp_norm(x)).chunk(2, dim=-1)
        return x + self.down(functional.silu(gate) * up)


def fragments() -> list[nn.Module]:
    """The decoder, in four parts of about the same size."""
    first, second, third, last = (Layer() for _ in range(LAYERS))
    head = nn.RMSNorm(WIDTH, eps=1e-6), linear(WIDTH, BYTES)
    return [nn.Sequential(nn.Embedding(BYTES, WIDTH), first), second, third, nn.Sequential(last, *head)]


def rate(step: float, settings: Settings) -> float:
    warmup = round(WARMUP * settings.steps)
    if step < warmup:
        return settings.learning_rate * (1 + step) / (1 + warmup)
    cosine = (1 + math.cos(math.pi * min((step - warmup) / (settings.steps - warmup), 1))) / 2
    return settings.learning_rate * (0.1 + 0.9 * cosine)


def make_manager(host: int, model: nn.Module, inner: torch.optim.Optimizer, port: int) -> Manager:
    def load(state: dict) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["inner"])

    return Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "inner": inner.state_dict()},
        min_replica_size=1,
        use_async_quorum=False,
        replica_id=f"host{host}",
        rank=0,
        world_size=1,
        store_addr=f"host{host}",
        store_port=port,
        lighthouse_addr=f"http://host0:{PORT}",
        hostname=f"host{host}",
        timeout=TIMEOUT,
        init_sync=False,  # all begin from the same seed, as ours do
    )


def main(folder: pathlib.Path, host: int) -> None:
    settings = Settings.load(folder)
    torch.set_num_threads(1)
    torch.manual_seed(settings.seed)
    parts = fragments()
    model = nn.Sequential(*parts)
    is_streamed = settings.arm == "torchft_streamed"
    parts = parts if is_streamed else [model]
    matrices, gains = ([x for x in model.parameters() if x.ndim == ndim] for ndim in (2, 1))
    inner = torch.optim.AdamW(
        [{"params": matrices}, {"params": gains, "weight_decay": 0.0}], betas=(0.9, B2), weight_decay=WEIGHT_DECAY
    )
    outer = [torch.optim.SGD(part.parameters(), 1.0, momentum=0.5, nesterov=True) for part in parts]
    rows, rng = np.load(folder.parent / "rows.npy"), np.random.default_rng([host, time.time_ns()])
    store = torch.distributed.TCPStore(f"host{host}", 0, is_master=True, wait_for_workers=False)
    manager = make_manager(host, model, inner, store.port)
    (folder / f"{host}.ready").touch()
    while len(list(folder.glob("*.ready"))) < HOSTS:
        time.sleep(0.05)

    between = EVERY // len(parts)  # inner steps, from one commit to the next
    options = {"use_bucketization": True, "fragment_sync_delay": DELAY if is_streamed else 0, "pin_memory": False}
    own_steps = 0
    with (
        DiLoCo(manager, parts, inner, outer, sync_every=EVERY, **options),
        open(folder / f"{host}.steps", "a", 1) as log,
    ):
        while (step := manager.batches_committed() * between / HOSTS) < settings.steps:
            began = time.time()
            step += own_steps % between
            for group in inner.param_groups:
                group["lr"] = rate(step, settings)
            batch = torch.from_numpy(rows[rng.integers(len(rows), size=settings.rows)]).long()
            inner.zero_grad()
            loss = functional.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            time.sleep(max(began + settings.pace_of(host) - time.time(), 0))
            stepped = time.time()
            inner.step()  # its hook takes the outer steps
            own_steps += 1
            ended = time.time()
            print(ended, step * settings.batch_size, ended - began, ended - stepped, loss.item(), file=log)
    time.sleep(5.0)  # others may still read from this replica


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]), int(sys.argv[2]))
