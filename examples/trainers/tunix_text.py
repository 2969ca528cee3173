"""A small decoder on the bytes of Python's standard library, in Tunix: on two islands, or with `--alone` without any.

Each island has one half of the training text, and half of the batch. Island b kills itself once, midway.
"""

import argparse
import dataclasses
import os
import pathlib
import signal
import sysconfig
from collections.abc import Iterator

import numpy as np
import optax
import tunix_adapter
import tunix_run
from flax import nnx
from tunix.sft import checkpoint_options, peft_trainer

from crossover_jax import islands

STEPS, BATCH, LENGTH = 1000, 32, 64
CONFIG = dataclasses.replace(tunix_run.CONFIG, num_layers=2, vocab_size=256, embed_dim=64, hidden_dim=128, head_dim=32)


def read_texts() -> tuple[np.ndarray, np.ndarray]:
    """Read the standard library as training text and held-out text, which is every tenth file."""
    files = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    parts = [file for i, file in enumerate(files) if i % 10], files[::10]
    return tuple(np.frombuffer(b"".join(file.read_bytes() for file in part), np.uint8) for part in parts)


def batches(text: np.ndarray, size: int, seed: int) -> Iterator[dict[str, np.ndarray]]:
    rng = np.random.default_rng(seed)
    while True:
        yield {"tokens": text[rng.integers(0, len(text) - LENGTH, (size, 1)) + np.arange(LENGTH)].astype(np.int32)}


def with_one_kill(data: Iterator, member: islands.Member, mark: pathlib.Path) -> Iterator:
    """Yield the batches, and kill island b once, midway through the run."""
    for batch in data:
        if member.name == "b" and member.run_step > 0.55 * STEPS and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        yield batch


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=os.path.abspath)
    parser.add_argument("--alone", action="store_true")
    args = parser.parse_args()
    member = None if args.alone else islands.Member.from_env()
    text, held_out = read_texts()
    config = peft_trainer.TrainingConfig(
        max_steps=STEPS,
        eval_every_n_steps=STEPS,
        checkpoint_root_directory=member and f"{args.folder}/{member.name}",
        checkpointing_options=checkpoint_options.checkpointing_options_from_dict({"save_interval_steps": 100}),
    )
    schedule = optax.warmup_cosine_decay_schedule(0.0, 1e-2, STEPS // 20, STEPS)
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule, b2=0.95))
    with tunix_run.make_mesh() as mesh:
        model = tunix_run.make_model(mesh, CONFIG)
        trainer = peft_trainer.PeftTrainer(model, optimizer, config).with_loss_fn(tunix_run.loss_fn)
        if member is None:
            trainer.train(batches(text, BATCH, seed=0))
        else:
            tunix_adapter.attach(trainer, member)
            shard = np.array_split(text, member.num_islands)[member.index]
            data = batches(shard, BATCH // member.num_islands, member.seed)
            trainer.train(with_one_kill(data, member, pathlib.Path(args.folder, "killed")))
        loss = nnx.jit(tunix_run.loss_fn)(model, **next(batches(held_out, 2048, seed=0)))
    print(f"held-out loss {loss:.4f}")


if __name__ == "__main__":
    main()
