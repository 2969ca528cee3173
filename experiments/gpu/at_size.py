"""What gossip, DiLoCo and local SGD cost in loss at 17M parameters and 100M tokens. All workers share one GPU.

    python -m experiments.gpu.at_size                  # trains the runs that the results lack, and prints the table
    python -m experiments.gpu.at_size "stream of 4"    # only those of some arms
    python -m experiments.gpu.at_size --rehearse       # a tiny model on a CPU, whose results are not kept

The text depends on the installed packages, so each run is stored with its digest, and compared only with its like.
"""

import argparse
import csv
import functools
import hashlib
import math
import os
import pathlib
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import crossover_jax as cj
from benchmarks.tables import markdown_table
from experiments.gpu import corpus
from experiments.gpu.jobs import ON_CPU, PYTHON, ROOT, Command, Failed, Job, find_gpu, turn
from experiments.gpu.llama import MODELS, Llama

RESULTS = ROOT / "experiments/results/at_size.csv"
COLUMNS = ("text", "arm", "rate", "steps", "loss", "epochs", "step_ms", "device", "jax")
ADAMW, MUON, DEFAULT = "AllReduce with AdamW", "AllReduce with Muon", "the default, 8 workers"
# Each arm's workers. AllReduce computes what one worker does on the whole batch.
ARMS = {ADAMW: 1, MUON: 1, DEFAULT: 8, "the default, 32 workers": 32, "stream of 4": 8, "DiLoCo": 8, "local SGD": 8}
UNTUNED = (DEFAULT, "the default, 32 workers", "stream of 4")  # the manual says that they take AllReduce's rate
FIRST_RATES = {ADAMW: 0.002, MUON: 0.004, "DiLoCo": 0.002, "local SGD": 0.002}
SHORTER = 0.5  # the length of AllReduce's second run, for the steps to the same loss
HELD_OUT_BATCHES = 24


class Problem(NamedTuple):
    model: Llama
    steps: int  # a multiple of DiLoCo's period
    batch: int
    length: int


FULL, TINY = Problem(MODELS["17M"], 1540, 128, 512), Problem(MODELS["tiny"], 40, 32, 16)


class Run(NamedTuple):
    arm: str
    rate: float
    steps: int


def make_optimizer(arm: str, rate: optax.Schedule, problem: Problem) -> optax.GradientTransformation:
    shapes = jax.eval_shape(problem.model.init, jax.random.key(0))
    adam: dict[str, Any] = {"b2": 0.95, "weight_decay": 0.1, "mask": jax.tree.map(lambda x: x.ndim > 1, shapes)}
    if arm in UNTUNED:
        adamw = cj.crossover_adamw(rate, **adam, stream=4 if arm == "stream of 4" else 1)
        return optax.chain(cj.clip_by_global_norm(1.0), adamw)
    optimizer = optax.adamw(rate, **adam)
    if arm == MUON:
        roles = cj.weight_roles(problem.model.loss, shapes, jnp.zeros((1, problem.length + 1), jnp.uint16))
        optimizer = cj.muon(rate, roles, b2=0.95, weight_decay=0.1, bfloat16=True)
    clipped = optax.chain(optax.clip_by_global_norm(1.0), optimizer)
    if ARMS[arm] == 1:
        return clipped
    return cj.as_optax(cj.diloco(clipped, every=20) if arm == "DiLoCo" else cj.local_sgd(clipped, 4))


def make_schedule(peak: jax.Array, steps: jax.Array) -> optax.Schedule:
    """Warm up for a tenth of the steps, and decay by a cosine to a twentieth. Both arguments may be traced."""

    def schedule(step: Any) -> jax.Array:
        done = step / steps
        decay = 0.05 + 0.95 * (1 + jnp.cos(jnp.pi * (done - 0.1) / 0.9)) / 2
        return peak * jnp.where(done < 0.1, done / 0.1, decay)

    return schedule


def compile_arm(arm: str, problem: Problem) -> Callable[[Run, np.ndarray, np.ndarray], float]:
    """Compile one step for all of an arm's runs. Return a function that trains, and gives the held-out loss."""
    workers, loss = ARMS[arm], problem.model.loss

    def init() -> Any:
        params = problem.model.init(jax.random.key(0))
        state = params, make_optimizer(arm, optax.constant_schedule(0.0), problem).init(params)
        return state if workers == 1 else cj.copies(state, workers)

    def train_step(state: Any, tokens: jax.Array, peak: jax.Array, steps: jax.Array) -> tuple[Any, None]:
        tx = make_optimizer(arm, make_schedule(peak, steps), problem)
        updates, opt_state = tx.update(jax.grad(loss)(state[0], tokens), state[1], state[0])
        return (optax.apply_updates(state[0], updates), opt_state), None

    state, scalar = jax.eval_shape(init), np.float32(1)
    tokens = jax.ShapeDtypeStruct((problem.batch, problem.length + 1), np.uint16)
    if workers == 1:
        step = jax.jit(train_step, donate_argnums=0)
    else:
        step = cj.per_worker(train_step, workers, split=["tokens"], replicated=["peak", "steps"])
    step, first = step.lower(state, tokens, scalar, scalar).compile(), jax.jit(init).lower().compile()
    score = jax.jit(loss).lower(jax.eval_shape(problem.model.init, jax.random.key(0)), tokens).compile()

    def train(run: Run, batches: np.ndarray, held_out: np.ndarray) -> float:
        state, settings = first(), (jnp.float32(run.rate), jnp.float32(run.steps))
        for index in range(run.steps):
            state, _ = step(state, batches[index % len(batches)], *settings)
        params = state[0] if workers == 1 else cj.final_model(*state)
        return float(np.mean([score(params, batch) for batch in held_out]))

    return train


def make_batches(tokens: np.ndarray, problem: Problem) -> np.ndarray:
    """Cut tokens into shuffled sequences, `[batches, batch, length + 1]`."""
    sequences = tokens[: len(tokens) - len(tokens) % (problem.length + 1)].reshape(-1, problem.length + 1)
    sequences = np.random.default_rng(0).permutation(sequences)
    return sequences[: len(sequences) - len(sequences) % problem.batch].reshape(-1, problem.batch, problem.length + 1)


def find_best(arm: str, steps: int, find_loss: Callable[[Run], float]) -> Run:
    """Return an arm's run at its best rate, which doubles or halves while the loss falls."""
    if arm in UNTUNED:
        return find_best(ADAMW, steps, find_loss)._replace(arm=arm)
    best = Run(arm, FIRST_RATES[arm], steps)
    for factor in (2, 0.5):
        while find_loss(best) > find_loss(other := best._replace(rate=factor * best.rate)):
            best = other
    return best


def shorten(run: Run) -> Run:
    return run._replace(steps=round(SHORTER * run.steps))


def read_losses(path: pathlib.Path, text: str) -> dict[Run, float]:
    """Read the losses on one text. That of a run that has diverged is infinite."""
    with path.open(newline="") as file:
        rows = [row for row in csv.DictReader(file) if row["text"] == text]
    return {Run(x["arm"], float(x["rate"]), int(x["steps"])): np.nan_to_num(float(x["loss"]), nan=np.inf) for x in rows}


def train_arm(arm: str, problem: Problem, tokens: pathlib.Path, path: pathlib.Path) -> None:
    """Train the runs of one arm that the results lack, and store each at once."""
    train = functools.cache(lambda: compile_arm(arm, problem))
    text, arrays = digest(tokens), np.load(tokens)
    batches, held_out = make_batches(arrays["train"], problem), make_batches(arrays["held_out"], problem)

    def find_loss(run: Run) -> float:
        while run not in read_losses(path, text):
            train()
            if run.arm != arm:  # the job of that arm will store it
                time.sleep(1)
                continue
            with turn():
                began = time.monotonic()
                loss = train()(run, batches, held_out[:HELD_OUT_BATCHES])
                ms = 1e3 * (time.monotonic() - began) / run.steps
            facts = f"{run.steps / len(batches):.2f}", f"{ms:.1f}", jax.devices()[0].device_kind, jax.__version__
            with path.open("a", newline="") as file:
                csv.writer(file, lineterminator="\n").writerow([text, *run, f"{loss:.4f}", *facts])
        return read_losses(path, text)[run]

    find_loss(best := find_best(arm, problem.steps, find_loss))
    if arm == ADAMW:
        find_loss(shorten(best))


def digest(tokens: pathlib.Path) -> str:
    return hashlib.sha256(np.load(tokens)["train"]).hexdigest()[:8]


def format_table(losses: dict[Run, float], steps: int) -> str:
    """Format each finished arm's best run beside AllReduce's, whose loss is taken as linear in log(steps)."""
    rows = []
    for arm in ARMS:
        try:
            baseline, best = (find_best(each, steps, losses.__getitem__) for each in (ADAMW, arm))
            excess, of_shorter = (losses[run] - losses[baseline] for run in (best, shorten(baseline)))
        except KeyError:
            continue
        figures = f"{100 * excess / losses[baseline]:+.1f} %", f"{math.pow(SHORTER, -excess / of_shorter):.2f}"
        rows.append(
            [arm, f"{best.rate:g}", f"{losses[best]:.3f}", *(x.replace("-", "\N{MINUS SIGN}") for x in figures)]
        )
    return markdown_table(["", "learning rate", "held-out loss", "above AllReduce's", "steps to the same loss"], rows)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", nargs="*", metavar="ARM", help=f"default: all of {'; '.join(ARMS)}")
    parser.add_argument("--rehearse", action="store_true")
    parser.add_argument("--out", type=pathlib.Path, default="runs/at_size", help="a folder for the tokens and logs")
    parser.add_argument("--seconds", type=float, default=3600, help="the time limit of each arm")
    parser.add_argument("--job", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    if unknown := [arm for arm in args.arms if arm not in ARMS]:
        parser.error(f"ARM must be one of {', '.join(map(repr, ARMS))}, got {unknown[0]!r}.")
    out, problem = args.out.absolute(), TINY if args.rehearse else FULL
    tokens = out / f"tokens_{problem.model.tokens}.npz"
    path = out / "rehearsal.csv" if args.rehearse else RESULTS
    if args.job:
        train_arm(args.arms[0], problem, tokens, path)
        return 0
    job = Job(out, args.seconds)
    if args.rehearse:
        os.environ.update(ON_CPU)
    print("A rehearsal on CPUs" if args.rehearse else find_gpu(job), flush=True)
    if not tokens.exists():
        files = sorted(pathlib.Path(os.__file__).parent.glob("email/*.py")) if args.rehearse else corpus.list_files()
        corpus.write_corpus(tokens, files, problem.model.tokens)
    if not path.exists():
        path.write_text(",".join(COLUMNS) + "\n")

    failed: set[str] = set()

    def run_job(arm: str) -> None:
        words = [
            *PYTHON,
            "-m",
            "experiments.gpu.at_size",
            arm,
            "--job",
            f"--out={out}",
            *["--rehearse"] * args.rehearse,
        ]
        try:
            job.run(arm.replace(",", "").replace(" ", "_"), Command(words), kill_when=lambda: ADAMW in failed)
        except Failed as error:
            print(f"error: {error}", file=sys.stderr)
            failed.add(arm)

    arms = {ADAMW, *(args.arms or ARMS)}  # every arm is compared with AllReduce
    with ThreadPoolExecutor(len(arms)) as pool:
        list(pool.map(run_job, arms))
    print(format_table(read_losses(path, digest(tokens)), problem.steps))
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
