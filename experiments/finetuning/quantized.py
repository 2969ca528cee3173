"""What a quantized base costs SmolLM2-135M-Instruct in held-out loss, before and after LoRA.

    python -m experiments.finetuning.quantized --steps=20

One worker trains on the chats of `dictionary.py`, with the same seed and rows for every format.
"""

import argparse
import contextlib
import pathlib
import sys
import tempfile
from collections.abc import Sequence

from crossover_jax.finetuning.models.quantization import FORMATS
from crossover_jax.trainer.train import train
from experiments.finetuning.dictionary import config_for, first_loss, write_chats

UNQUANTIZED = "none"


def losses(folder: pathlib.Path, kind: str, steps: int) -> tuple[float, float]:
    config = config_for(folder / "chats", steps)
    config.update(num_workers=1, batch_size=2, eval_batch_size=2)
    config.checkpoint.every = None
    if kind != UNQUANTIZED:
        with config.unlocked():
            config.model.options.quantize = kind
    with contextlib.redirect_stdout(sys.stderr):
        before = first_loss(config)
        _, rows = train(config, folder / kind)
    return before, rows[-1]["eval/mean/loss"]


def main(argv: Sequence[str] | None = None) -> None:
    kinds = [UNQUANTIZED, *FORMATS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--formats", nargs="+", choices=kinds, default=kinds)
    parser.add_argument("--data_dir", default="data", help="where the dictionary is kept")
    parser.add_argument("--steps", type=int, default=20)
    args = parser.parse_args(argv)
    with tempfile.TemporaryDirectory() as scratch:
        folder = pathlib.Path(scratch)
        write_chats(args.data_dir, folder / "chats")
        for kind in args.formats:
            before, after = losses(folder, kind, args.steps)
            print(f"{kind}: held-out loss {before:.4f} before, {after:.4f} after {args.steps} steps", flush=True)


if __name__ == "__main__":
    main()
