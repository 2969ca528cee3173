"""Trains Llama on one GPU with the trainer and in a plain JAX loop, and compares their speed and `preflight`'s memory.

    python -m experiments.gpu.throughput                  # 17M and 1B parameters
    python -m experiments.gpu.throughput --rehearse       # a tiny model on a CPU

Both take the same batch, and AdamW with clipping. The trainer reads Python's sources, and chooses all else itself.
"""

import contextlib
import itertools
import json
import pathlib
import statistics
import sys
import sysconfig
from collections.abc import Sequence
from typing import Any

import jax
import ml_collections
import numpy as np
import optax

from crossover_jax import trainer
from crossover_jax.trainer.hardware.compile_only import gpu_devices
from crossover_jax.trainer.hardware.gpus import GIB, find_card
from crossover_jax.trainer.planning.verdicts import PHASES
from crossover_jax.trainer.preflight import preflight
from experiments.gpu.jobs import PYTHON, ROOT, Command, measure_all, parse_flags, turn
from experiments.gpu.llama import MODELS, write_config
from experiments.gpu.timing import Row, time_steps

RESULTS = ROOT / "experiments/results/gpu_throughput.csv"
BATCHES = {"tiny": (4, 64), "17M": (128, 512), "160M": (16, 1024), "1B": (8, 2048)}  # sequences, and their length
STEPS, LOG_EVERY = 25, 5


def make_config(model: str, folder: pathlib.Path) -> ml_collections.ConfigDict:
    keys: dict[str, Any] = {"batch_size": BATCHES[model][0], "dataset.sequence": BATCHES[model][1]}
    keys |= {"steps": STEPS, "log_every": LOG_EVERY, "checkpoint.every": None, "dataset.held_out": 0.005}
    text = f"{sysconfig.get_path('stdlib')}/{'email/' * (model == 'tiny')}*.py"
    return trainer.load_config(model=write_config(folder / "model", MODELS[model]), data=text, eval_every=1e9, **keys)


def measure_trainer(model: str, folder: pathlib.Path) -> Row:
    with contextlib.ExitStack() as held:

        def take_turn(step: Any) -> None:
            if step.number == 1:
                held.enter_context(turn())

        _, rows = trainer.train(make_config(model, folder), folder / "run", on_step=take_turn)
    speed = statistics.median(row["examples_per_second"] for row in rows[1:])  # the first has waited for its turn
    peak = rows[-1].get("peak_memory_bytes", 0)
    return {"ms": round(1e3 * BATCHES[model][0] / speed, 1), "peak_gib": round(peak / GIB, 2)}


def measure_preflight(model: str, folder: pathlib.Path) -> Row:
    """Compile the trainer's run as on a machine that lacks this card."""
    card = find_card(jax.devices()[0].device_kind)
    findings = preflight(make_config(model, folder), jax.devices() if card is None else gpu_devices(card))
    size = max(findings[phase]["total_bytes_per_chip"] for phase in PHASES if phase in findings)
    return {"peak_gib": round(size / GIB, 2)}


def measure_plain_loop(model: str, folder: pathlib.Path) -> Row:
    llama, (sequences, length) = MODELS[model], BATCHES[model]
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(2e-5))

    def init() -> Any:
        params = llama.init(jax.random.key(0))
        return params, tx.init(params)

    def train_step(state: Any, tokens: jax.Array) -> Any:
        updates, opt_state = tx.update(jax.grad(llama.loss)(state[0], tokens), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    tokens = jax.device_put(np.random.default_rng(0).integers(256, size=(sequences, length + 1), dtype=np.int32))
    step = jax.jit(train_step, donate_argnums=0).lower(jax.eval_shape(init), tokens).compile()
    first = jax.jit(init).lower().compile()
    with turn():
        return time_steps(lambda state: step(state, tokens), first(), folder / "kernels.txt")


ARMS = {"trainer": measure_trainer, "preflight": measure_preflight, "plain": measure_plain_loop}


def main(argv: Sequence[str] | None = None) -> int:
    args = parse_flags(argv, __doc__, list(BATCHES), ["17M", "1B"], list(ARMS), out="runs/gpu_throughput")
    if args.job:
        print(json.dumps(ARMS[args.arms[0]](args.models[0], pathlib.Path.cwd())))
        return 0
    words = [*PYTHON, "-m", "experiments.gpu.throughput", "--job"]
    commands = {
        (model, arm): Command([*words, f"--models={model}", f"--arms={arm}"])
        for model, arm in itertools.product(["tiny"] if args.rehearse else args.models, args.arms)
    }
    return measure_all(commands, args.out, args.seconds, None if args.rehearse else RESULTS)


if __name__ == "__main__":
    sys.exit(main())
