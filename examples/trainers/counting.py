"""The data and the command line of the four small runs in this folder.

Each island counts upwards by one or two, in a circle of 16 tokens that is its own. The best loss is ln 2 = 0.69. A
model that has not learnt from an island has ln 16 = 2.77 or more on its data.
"""

import argparse
import json
import os
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
import optax

from crossover_jax import islands

BATCH, LENGTH, CIRCLE, CIRCLES = 8, 16, 16, 2
VOCABULARY = 48  # 0 is padding
STEPS, SAVE_EVERY, LEARNING_RATE = 120, 20, 1e-2
Logits = Callable[[np.ndarray], jax.Array]  # of the next tokens


def batches(index: int, seed: int) -> Iterator[np.ndarray]:
    rng = np.random.default_rng(seed)
    while True:
        counts = rng.integers(0, CIRCLE, (BATCH, 1)) + rng.integers(1, 3, (BATCH, LENGTH)).cumsum(-1)
        yield (1 + CIRCLE * (index % CIRCLES) + counts % CIRCLE).astype(np.int32)


def next_token_loss(logits: jax.Array, tokens: Any) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1].astype("float32"), tokens[:, 1:]).mean()


def main(train: Callable[[islands.Member, str], None], load: Callable[[str], tuple[Any, Logits]]) -> None:
    parser = argparse.ArgumentParser(description="One island of a small run")
    parser.add_argument("folder", type=os.path.abspath, help="of the run; each island has its own in it")
    parser.add_argument("--read", nargs="+", metavar="NAME", help="evaluate these islands' last checkpoints instead")
    args = parser.parse_args()
    if not args.read:
        member = islands.Member.from_env()
        train(member, f"{args.folder}/{member.name}")
    for name in args.read or ():
        params, logits = load(f"{args.folder}/{name}")
        checksum = zlib.crc32(b"".join(np.asarray(leaf).tobytes() for leaf in jax.tree.leaves(params)))
        held_out = [next(batches(index, seed=0)) for index in range(CIRCLES)]
        losses = [round(float(next_token_loss(logits(tokens), tokens)), 3) for tokens in held_out]
        print(json.dumps({"island": name, "checksum": checksum, "losses": losses}))
