"""A host that runs PyTorch's DDP with peft, on Gloo: `python -m benchmarks.headline.in_torch FOLDER HOST ARM ADDRESS`.

Runs under an interpreter that has PyTorch. Others can import it, because PyTorch is imported where it is used.
"""

import json
import pathlib
import sys
from typing import Any

import numpy as np

from benchmarks.headline import settings
from benchmarks.headline.recording import COMPUTE, Adapter, Recorder
from benchmarks.headline.settings import BETAS, CLIP_NORM, HOSTS, PORT, WARMUP, Settings

# Megabytes. With the default of 25, nearly all of an adapter is in one bucket, which leaves after the backward pass.
SMALL_BUCKETS = 1
# PowerSGD's hook waits for all-reduces in Gloo's own threads. Those of several buckets could begin in different orders.
ONE_BUCKET = 1024


def load_model(own: Settings) -> Any:
    import peft
    import torch
    import transformers

    base = json.loads((own.adapter / "adapter_config.json").read_text())["base_model_name_or_path"]
    model = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    return peft.PeftModel.from_pretrained(model, own.adapter, is_trainable=True).train()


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


def main(folder: str, host: str, arm: str, address: str) -> None:
    import peft
    import torch

    path = pathlib.Path(folder)
    own = settings.load(path.parent)
    recorder = Recorder(own, path, int(host))
    with np.load(own.rows) as rows:
        tokens = torch.tensor(rows["tokens"][:, recorder.host, None]).long()
        labels = tokens.where(torch.tensor(rows["trained"][:, recorder.host, None]), -100)
    model = load_model(own)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]

    def new_optimizer() -> torch.optim.Optimizer:
        return torch.optim.AdamW(trained, betas=BETAS, weight_decay=0.0, fused=True)

    def train_step(module: Any, optimizer: torch.optim.Optimizer, step: int, rate: float) -> None:
        optimizer.param_groups[0]["lr"] = rate
        output = module(tokens[step], labels=labels[step], num_items_in_batch=own.sequence - 1, use_cache=False)
        output.loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, CLIP_NORM)
        optimizer.step()
        optimizer.zero_grad()

    def adapter() -> Adapter:
        return {name: tensor.numpy() for name, tensor in peft.get_peft_model_state_dict(model).items()}

    torch.distributed.init_process_group("gloo", f"tcp://{address}:{PORT}", world_size=HOSTS, rank=recorder.host)
    trial = new_optimizer()
    for _ in range(2):  # the first warms up, and the second is timed
        train_step(model, trial, 0, rate=0.0)
        torch.distributed.barrier()
        recorder.note(COMPUTE)
    wrapped = distributed(model, arm, own)
    optimizer = new_optimizer()
    recorder.start_with_all()
    for step, rate in enumerate(np.load(own.schedule).tolist()):
        train_step(wrapped, optimizer, step, rate)
        recorder.after_step(step + 1, adapter)
    torch.distributed.barrier()  # a host's link ends with it
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
