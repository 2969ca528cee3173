"""What `crossover_adamw` and an int8 AllReduce cost in loss, with 8 to 128 workers that share a batch of fixed size.

    python -m experiments.studies.many_workers            # trains the runs that the results lack, and prints the table
    python -m experiments.studies.many_workers --out=new.csv    # all of them, for about an hour on two cores

A decoder of two layers predicts the next character of Python's standard library. Each arm is compiled once, for all
learning rates, seeds and numbers of steps.
"""

import argparse
import csv
import functools
import itertools
import pathlib
import sysconfig
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import crossover_jax as cj

RESULTS = pathlib.Path(__file__).parents[1] / "results" / "many_workers.csv"
VOCABULARY, LENGTH, BATCH, STEPS = 64, 32, 128, 400
EXACT, INT8, GOSSIP = "AllReduce", "AllReduce in int8", "crossover_adamw"
# For each width: the learning rates, of which AllReduce's best is the first; the numbers of workers; and the seeds.
PROBLEMS = {
    32: ((0.032, 0.008), (8, 32, 128), (1, 2, 3)),
    128: ((0.004, 0.008), (32,), (1,)),
    256: ((0.002, 0.004), (32,), (1,)),
}
SHORTER = {32: (200, 283), 128: (340,), 256: (340,)}  # AllReduce's further runs, for the steps to the same loss
TUNING = {32: (0.016, 0.064), 128: (0.002, 0.016), 256: (0.001, 0.008)}  # its further rates, with the first seed


class Run(NamedTuple):
    width: int
    arm: str
    workers: int
    rate: float
    seed: int
    steps: int = STEPS


def list_runs() -> Iterator[Run]:
    for width, (rates, workers, seeds) in PROBLEMS.items():
        for rate, seed, steps in itertools.product(rates, seeds, (STEPS, *SHORTER[width])):
            yield Run(width, EXACT, 1, rate, seed, steps)
        yield from (Run(width, EXACT, 1, rate, 1) for rate in TUNING[width])
        arms = (GOSSIP, INT8) if width == 32 else (GOSSIP,)
        yield from itertools.starmap(Run, itertools.product([width], arms, workers, rates, seeds))


@functools.cache
def read_text() -> np.ndarray:
    """Return the text in lower case as tokens. All rare characters share the last token."""
    files = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    characters = np.frombuffer(b"".join(path.read_bytes() for path in files).lower(), np.uint8)
    tokens = np.full(256, VOCABULARY - 1, np.int32)
    tokens[np.argsort(-np.bincount(characters, minlength=256))[:VOCABULARY]] = np.arange(VOCABULARY)
    return tokens[characters]


def init_params(key: jax.Array, width: int) -> dict[str, jax.Array]:
    """Draw the weights. Those that write into the residual stream start smaller."""
    layer = {"qkv": (width, 3 * width), "out": (width, width), "up": (width, 4 * width), "down": (4 * width, width)}
    shapes = {f"{name}{i}": shape for i in range(2) for name, shape in layer.items()}
    shapes |= {"embedding": (VOCABULARY, width), "positions": (LENGTH, width), "head": (width, VOCABULARY)}
    return {
        name: jax.random.normal(own_key, shape) / np.sqrt(shape[0]) / (4 if name.startswith(("out", "down")) else 1)
        for (name, shape), own_key in zip(shapes.items(), jax.random.split(key, len(shapes)), strict=True)
    }


def compute_loss(params: dict[str, jax.Array], tokens: jax.Array) -> jax.Array:
    def norm(x: jax.Array) -> jax.Array:
        return x / jnp.sqrt(jnp.mean(x**2, -1, keepdims=True) + 1e-6)

    x = params["embedding"][tokens[:, :-1]] + params["positions"][None]
    for i in range(2):
        q, k, v = jnp.moveaxis((norm(x) @ params[f"qkv{i}"]).reshape(*x.shape[:2], 3, 2, -1), 2, 0)
        x += jax.nn.dot_product_attention(q, k, v, is_causal=True).reshape(x.shape) @ params[f"out{i}"]
        x += jax.nn.relu(norm(x) @ params[f"up{i}"]) @ params[f"down{i}"]
    return optax.softmax_cross_entropy_with_integer_labels(norm(x) @ params["head"], tokens[:, 1:]).mean()


def make_optimizer(arm: str, schedule: optax.Schedule) -> optax.GradientTransformation:
    library, adamw = (cj, cj.crossover_adamw) if arm == GOSSIP else (optax, optax.adamw)
    tx = optax.chain(library.clip_by_global_norm(1.0), adamw(schedule, b2=0.99, weight_decay=0.1))
    return cj.as_optax(cj.allreduce_sgd(tx, wire="int8")) if arm == INT8 else tx


@functools.partial(jax.jit, static_argnums=(1, 2, 3))
def train(
    text: jax.Array, width: int, arm: str | Callable, workers: int, rate: float, seed: int, steps: int
) -> jax.Array:
    """Train on nine tenths of the text, and return the loss of the workers' average on the last tenth.

    `arm` is the name of one here, or builds an optimizer from a schedule.
    """
    num_trained = len(text) * 9 // 10
    shape = optax.warmup_cosine_decay_schedule(0, 1, STEPS // 10, STEPS, end_value=0.1)
    build = functools.partial(make_optimizer, arm) if isinstance(arm, str) else arm
    tx = build(lambda count: rate * shape(count * STEPS / steps))
    weights_key, data_key = jax.random.split(jax.random.key(seed))

    def train_step(state: Any, tokens: jax.Array) -> Any:
        params, opt_state = state
        updates, opt_state = tx.update(jax.grad(compute_loss)(params, tokens), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    def read(starts: jax.Array) -> jax.Array:
        return text[starts[:, None] + jnp.arange(LENGTH + 1)[None]]

    def run_step(t: jax.Array, state: Any) -> Any:
        return step(state, read(jax.random.randint(jax.random.fold_in(data_key, t), (BATCH,), 0, num_trained - LENGTH)))

    params = init_params(weights_key, width)
    step: Callable = cj.per_worker(train_step, workers, split=["tokens"])
    params, _ = jax.lax.fori_loop(0, steps, run_step, cj.copies((params, tx.init(params)), workers))
    held_out = read(jnp.linspace(num_trained, len(text) - LENGTH - 2, 2048).astype(int))
    return compute_loss(cj.mean_over_workers(params), held_out)


def read_losses(path: pathlib.Path = RESULTS) -> dict[Run, float]:
    with path.open(newline="") as file:
        rows = list(csv.reader(file))[1:]
    return {Run(int(w), arm, int(n), float(r), int(s), int(t)): float(loss) for w, arm, n, r, s, t, loss in rows}


def compare(losses: dict[Run, float], run: Run) -> tuple[float, float]:
    """Return a run's loss above AllReduce's in percent, and its steps over those that AllReduce needs for that loss.

    AllReduce's loss is interpolated linearly in the logarithm of its steps, and extrapolated from its longest two runs.
    """
    lengths = [*SHORTER[run.width], STEPS]
    exact = [losses[run._replace(arm=EXACT, workers=1, steps=steps)] for steps in lengths]
    excess = 100 * (losses[run] / exact[-1] - 1)
    pair = slice(0, 2) if losses[run] > exact[1] else slice(-2, None)
    return excess, STEPS / np.exp(np.polyval(np.polyfit(exact[pair], np.log(lengths[pair]), 1), losses[run])).item()


def compare_all(losses: dict[Run, float]) -> dict[tuple, np.ndarray]:
    """Return `compare` of all runs but AllReduce's as `[seeds, 2]`, by width, arm, workers and learning rate."""
    cells = itertools.groupby(sorted(run for run in losses if run.arm != EXACT), lambda run: run[:4])
    return {cell: np.array([compare(losses, run) for run in runs]) for cell, runs in cells}


def format_table(losses: dict[Run, float]) -> str:
    """Format each arm's mean excess loss, with its range over the seeds and its mean ratio of steps, as Markdown."""
    cells = compare_all(losses)

    def format_cell(*cell: Any) -> str:
        if cell not in cells:
            return "not run"
        excess, steps = cells[cell].T
        spread = f" ({excess.min():+.1f} to {excess.max():+.1f})" if len(excess) > 1 else ""
        return f"{excess.mean():+.1f} %{spread}; {steps.mean():.2f}".replace("-", "\N{MINUS SIGN}")

    table = [["width", "learning rate", "workers", f"`{GOSSIP}`", INT8], ["---"] * 5]
    for width, (rates, workers, _) in PROBLEMS.items():
        for rate, n in itertools.product(rates, workers):
            table.append([str(width), str(rate), str(n), *(format_cell(width, arm, n, rate) for arm in (GOSSIP, INT8))])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in table)


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, default=RESULTS)
    path = parser.parse_args(argv).out
    if not path.exists():
        path.write_text(",".join([*Run._fields, "loss"]) + "\n")
    for run in itertools.filterfalse(read_losses(path).__contains__, list_runs()):
        line = ",".join([*map(str, run), f"{train(read_text(), *run):.5f}"])
        print(line, flush=True)
        with path.open("a") as file:
            print(line, file=file)
    print(format_table(read_losses(path)))


if __name__ == "__main__":
    main()
