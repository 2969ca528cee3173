"""What a save adds to the peak memory of a host, beside what `preflight` says. For Linux.

    python -m benchmarks.save_memory --leaves=16 --megabytes=100

The state is that of AdamW, three times the parameters, filled with noise. A CPU lends its arrays to the writer, and the
next step then copies them; so the host holds one more state, as beside an accelerator.
"""

import argparse
import contextlib
import pathlib
import re
import sys
import tempfile
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax import trainer
from crossover_jax.trainer.checkpoints import Checkpoints
from crossover_jax.trainer.checkpoints.checksums import inspect
from crossover_jax.trainer.preflight import preflight


def predicted_bytes(num_leaves: int, size: int) -> int:
    examples = np.zeros(8, np.float32)
    task = trainer.Task(
        init=lambda key: [jnp.zeros(size) for _ in range(num_leaves)],
        loss=lambda variables, batch, key, train: batch["x"] + sum(leaf.sum() for leaf in variables.params),
        train_data={"x": examples},
        eval_data={"x": examples},
    )
    config = trainer.load_config(task=task, optimizer="adamw", batch_size=8, steps=1)
    with contextlib.redirect_stdout(None):
        return preflight(config, jax.devices()[:1], exchange_only=True)["save_bytes"]


def measured_bytes(num_leaves: int, size: int) -> int:
    noise = jnp.asarray(np.random.default_rng(0).standard_normal((1, size), np.float32))
    step = jax.jit(lambda state: [-leaf for leaf in state], donate_argnums=0)
    state = step([noise * (1.0 + number) for number in range(3 * num_leaves)])
    jax.block_until_ready(inspect(state))  # compiles what the save runs
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Checkpoints(pathlib.Path(folder), 1)) as saves:
        pathlib.Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = _peak_bytes()
        saves.save(1, state, {})
        state = jax.block_until_ready(step(state))
        saves.end()
        return _peak_bytes() - before


def _peak_bytes() -> int:
    return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", pathlib.Path("/proc/self/status").read_text())[0])


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--leaves", type=int, default=16, help="of the parameters")
    parser.add_argument("--megabytes", type=int, default=100, help="of each")
    args = parser.parse_args(argv)
    jax.config.update("jax_platforms", "cpu")
    size = args.megabytes * 10**6 // 4
    measured = measured_bytes(args.leaves, size)
    predicted = predicted_bytes(args.leaves, size)
    print(f"measured {measured / 2**30:.2f} GiB, preflight {predicted / 2**30:.2f}, ratio {measured / predicted:.2f}")


if __name__ == "__main__":
    main(sys.argv[1:])
