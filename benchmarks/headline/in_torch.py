"""PyTorch's part: a host that runs DDP with peft on Gloo, and the one evaluator of all arms.

    python -m benchmarks.headline.in_torch FOLDER HOST ADDRESS    # train the arm of this folder
    python -m benchmarks.headline.in_torch FOLDER                 # print the held-out loss of FOLDER/model

Runs under an interpreter that has PyTorch. Others can import it, because PyTorch is imported where it is used.
"""

import json
import os
import pathlib
import sys
import time
from typing import Any

import numpy as np

from benchmarks.headline import settings
from benchmarks.headline.settings import BETAS, CLIP_NORM, EVALUATIONS, HOSTS, WARMUP, Settings

# Megabytes. With the default of 25, nearly all of an adapter is in one bucket, which leaves after the backward pass.
SMALL_BUCKETS = 1
# PowerSGD's hook waits for all-reduces in Gloo's own threads. Those of several buckets could begin in different orders.
ONE_BUCKET = 1024


def load_model(adapter: pathlib.Path) -> Any:
    import peft
    import torch
    import transformers

    base = json.loads((adapter / "adapter_config.json").read_text())["base_model_name_or_path"]
    model = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    return peft.PeftModel.from_pretrained(model, adapter, is_trainable=True).train()


def distributed(model: Any, arm: str, own: Settings) -> Any:
    """All hosts have loaded the same files, so DDP need not begin by sending the frozen weights."""
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
    from torch.nn.parallel import DistributedDataParallel

    bucket = ONE_BUCKET if arm == "powersgd" else SMALL_BUCKETS
    wrapped = DistributedDataParallel(model, init_sync=False, bucket_cap_mb=bucket, gradient_as_bucket_view=True)
    if arm == "powersgd":
        # As its documentation advises: error feedback, warm start, and plain all-reduces until the warm-up has ended.
        state = powerSGD_hook.PowerSGDState(
            None,
            matrix_approximation_rank=own.power_rank,
            start_powerSGD_iter=max(2, round(WARMUP * own.steps)),
            orthogonalization_epsilon=1e-8,
            batch_tensors_with_same_shape=True,
        )
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped


def read_rows(path: pathlib.Path) -> list[dict[str, Any]]:
    """The model's arguments for each row."""
    import torch

    with np.load(path) as rows:
        tokens = torch.tensor(rows["tokens"][:, None]).long()
        labels = tokens.where(torch.tensor(rows["trained"][:, None]), -100)
    return [{"input_ids": x, "labels": y, "use_cache": False} for x, y in zip(tokens, labels, strict=True)]


def held_out_loss(model: Any, path: pathlib.Path) -> Any:
    import torch

    with torch.no_grad():
        return torch.stack([model(**row).loss for row in read_rows(path)]).mean()


def train(folder: pathlib.Path, host: int, address: str) -> None:
    """Like the trainer, it evaluates and saves a few times, and tells in status.json when it began."""
    import torch

    common = settings.load(folder.parent)
    rows = read_rows(common.rows(host))
    model = load_model(common.adapter)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, betas=BETAS, weight_decay=0.0, fused=True)
    torch.distributed.init_process_group("gloo", f"tcp://{address}", world_size=HOSTS, rank=host)
    wrapped = distributed(model, folder.name, common)
    checkpoints = folder / "run" / "checkpoints"
    torch.distributed.barrier()
    if host == 0:
        checkpoints.mkdir(parents=True)
        (folder / "run" / "status.json").write_text(json.dumps({"began": time.time()}))
    for step, rate in enumerate(np.load(common.schedule).tolist()):
        optimizer.param_groups[0]["lr"] = rate
        wrapped(**rows[step], num_items_in_batch=common.sequence - 1).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, CLIP_NORM)
        optimizer.step()
        optimizer.zero_grad()
        if (step + 1) * EVALUATIONS // common.steps > step * EVALUATIONS // common.steps:
            loss = held_out_loss(model, common.held_out(host))
            torch.distributed.all_reduce(loss)
            if host == 0:
                print(f"step {step + 1}: held-out loss {loss / HOSTS:.4f}", flush=True)
                model.save_pretrained(folder / "model")
                torch.save(optimizer.state_dict(), checkpoints / "optimizer.pt")
    torch.distributed.barrier()
    # Destroying the process group can hang: it holds the GIL while it joins a thread that may wait for the GIL.
    os._exit(0)


def evaluate(folder: pathlib.Path) -> float:
    common = settings.load(folder.parent)
    model = load_model(folder / "model").eval()
    return sum(float(held_out_loss(model, common.held_out(host))) for host in range(HOSTS)) / HOSTS


if __name__ == "__main__":
    if len(sys.argv) == 2:
        print(evaluate(pathlib.Path(sys.argv[1])))
    else:
        train(pathlib.Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
