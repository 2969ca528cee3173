"""When does an exchange pay in fine-tuning, and how little is enough? Four simulated workers train a language model.

    python -m experiments.finetuning --texts a.txt b.txt c.txt d.txt --out runs/finetuning

Stages: "tuning" of each arm's rate on shuffled data, three paired "seeds", one "long" run, all on the top layers; then
"lora" on all layers. With "sites" each worker has one of the texts. A run that is in runs.csv is not repeated.
"""

import argparse
import functools
import itertools
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from matplotlib.figure import Figure

import crossover_jax as cj
from crossover_jax.text import as_table
from crossover_jax.traced import wire_bytes
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.huggingface import causal_lm, rope
from crossover_jax.trainer.huggingface.attention import Visible
from crossover_jax.trainer.reporting.intervals import paired
from crossover_jax.trainer.tasks import language, variables

PyTree = Any
WORKERS, ROWS, TOP, RANK, LONG = 4, 2, 2, 16, 4  # rows per worker and step; trained layers; how much longer "long" is
RATES, DATA = (1e-4, 3e-4, 1e-3), ("shuffled", "sites")
OUTER_STEPS = 3  # of DiLoCo in a run: with 144 steps it sends 1/32 of a model per step, as the quarter does
ARMS = {
    "allreduce": lambda opt, every: cj.allreduce_sgd(opt),
    "one average": lambda opt, every: cj.mix_after(opt, cj.chain()),
    "diloco": lambda opt, every: cj.outer(opt, optax.sgd(0.7, momentum=0.5, nesterov=True), cj.average(), every),
    "int4": lambda opt, every: cj.crossover_sgd(opt, WORKERS, wire="int4", relative=True),
    "a quarter in int4": lambda opt, every: cj.crossover_sgd(opt, WORKERS, wire="int4", stream=4, relative=True),
}
OF_LORA = ("allreduce", "one average", "a quarter in int4")


class Run(NamedTuple):
    stage: str
    data: str
    arm: str
    rate: float
    seed: int


class Study:
    """The model, and for each text rows of tokens: those to tune on, those to test on, then those to train on."""

    def __init__(self, args: argparse.Namespace):
        self.args = args
        config = default.get_config()
        config.model.name = args.model
        config.model.options = {"dtype": "float32"}
        config.lora.rank = RANK
        self.model = language.model_of(config)
        self.graphdef, _, _ = self.model.abstract()
        stored = self.model.stored_variables().frozen
        self.weights = jax.tree.map(lambda x: jnp.asarray(variables.on_host(x), jnp.float32), stored)
        self.adapters = jax.jit(lambda key: self.model.build(key)[2])
        self.tokens = np.stack([self._rows_of(path) for path in args.texts])

    def _rows_of(self, path: pathlib.Path) -> np.ndarray:
        length, count = self.args.length + 1, 2 * self.args.held_out + LONG * self.args.steps * ROWS
        ids = np.array(self.model.source.tokenizer.encode(path.read_text(errors="replace")[: 40 * count * length]))
        if len(ids) < count * length:
            raise ValueError(f"{path} must have {count * length} tokens, got {len(ids)}: name a longer text.")
        return np.random.default_rng(0).permutation(ids[: len(ids) // length * length].reshape(-1, length))[:count]

    def through(self, layers: PyTree, adapters: PyTree, weights: PyTree, x: jax.Array) -> jax.Array:
        """Hidden states after a stack of layers."""
        model = causal_lm.merge(self.graphdef, weights | {"layers": layers}, adapters)
        if any(model.architecture.windows):
            raise ValueError(f"`--model` must attend to all earlier tokens, got {self.args.model} with windows.")
        positions = jnp.broadcast_to(jnp.arange(x.shape[1]), x.shape[:2])
        rotation = rope.rotation(model.architecture.rope, positions)
        context = causal_lm.Context(rotation, Visible(jnp.ones_like(positions), None, None), None, None)
        return jax.lax.scan(lambda x, layer: (layer(x, context)[0], None), x, model.layers)[0]

    def no_adapters(self, layers: slice) -> PyTree:
        return jax.tree.map(lambda x: jnp.zeros(x.shape)[layers], self.model.abstract()[2])

    @functools.cached_property
    def below_top(self) -> np.ndarray:
        """What the frozen layers make of all rows. It is computed once, and kept beside the results."""
        path = self.args.out / "hidden.npy"
        if not path.exists():
            layers = jax.tree.map(lambda x: x[:-TOP], self.weights["layers"])
            below = functools.partial(jax.jit(self.through), layers, self.no_adapters(slice(-TOP)), self.weights)
            hidden = [below(self.weights["embed_tokens"][rows[:, :-1]]) for rows in self.tokens.swapaxes(0, 1)]
            np.save(path.with_name("unfinished.npy"), np.stack(hidden, 1))
            path.with_name("unfinished.npy").replace(path)
        return np.load(path)

    def loss(self, is_lora: bool, params: PyTree, weights: PyTree, x: jax.Array, labels: jax.Array) -> jax.Array:
        if is_lora:
            x = self.through(weights["layers"], params, weights, weights["embed_tokens"][x])
        else:
            x = self.through(params, self.no_adapters(slice(-TOP, None)), weights, x)
        model = causal_lm.merge(self.graphdef, weights, self.no_adapters(slice(None)))
        logits = model.logits(causal_lm.rms_norm(x, weights["norm"], model.architecture.rms_norm_eps))
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    def train(self, run: Run) -> dict[str, float]:
        """The held-out loss of the averaged model, and the bytes that a worker sent, with a last average if needed."""
        is_lora, held_out = run.stage == "lora", self.args.held_out
        steps, every = self.args.steps * (LONG if run.stage == "long" else 1), self.args.steps // OUTER_STEPS
        inputs, labels = self.tokens[..., :-1] if is_lora else self.below_top, self.tokens[..., 1:]
        first = jax.tree.map(lambda x: x[-TOP:], self.weights["layers"])
        first = self.adapters(jax.random.key(run.seed)) if is_lora else first
        schedule = optax.warmup_cosine_decay_schedule(0, run.rate, steps // 10, steps)
        algorithm = ARMS[run.arm](optax.adamw(schedule, b2=0.99, weight_decay=0), every)
        loss = functools.partial(self.loss, is_lora)

        def step(state, x, labels, weights, t):
            return algorithm.update(jax.grad(loss)(state[0], weights, x, labels), state[1], state[0], t)

        compiled = cj.per_worker(step, WORKERS, replicated=("weights", "t"))
        state = cj.copies((first, algorithm.init(first)), WORKERS)
        for t, (text, row) in enumerate(order(run, steps, self.tokens.shape[1] - 2 * held_out)):
            at = text, 2 * held_out + row
            state = compiled(state, inputs[at], labels[at], self.weights, np.int32(t))
        mean, evaluate = cj.mean_over_workers(state[0]), jax.jit(loss)
        rows = range(held_out) if run.stage == "tuning" else range(held_out, 2 * held_out)
        sent = wire_bytes(algorithm.update, first, algorithm.init(first), first, np.int32(0), num_workers=WORKERS)
        sent *= steps // every if run.arm == "diloco" else steps
        if run.arm not in ("allreduce", "diloco"):
            sent += wire_bytes(cj.average(), first, 0, num_workers=WORKERS)
        return {
            "loss": float(np.mean([evaluate(mean, self.weights, inputs[:, i], labels[:, i]) for i in rows])),
            "sent": sent,
            "consensus_distance": float(cj.consensus_distance(state[0])),
            "product_gap": product_gap(state[0]) if is_lora else 0.0,
        }


def order(run: Run, steps: int, num_rows: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """For each step, text and row `[workers, rows]`. Shuffled data are the rows of the sites, dealt out at random."""
    rng = np.random.default_rng(run.seed)
    rows = np.stack([rng.permutation(num_rows)[: steps * ROWS] for _ in range(WORKERS)])
    pairs = np.stack([np.indices(rows.shape)[0], rows], -1).reshape(-1, 2)
    pairs = rng.permutation(pairs) if run.data == "shuffled" else pairs
    for of_step in pairs.reshape(WORKERS, steps, ROWS, 2).swapaxes(0, 1):
        yield of_step[..., 0], of_step[..., 1]


def product_gap(adapters: PyTree) -> float:
    """‖mean(B A) − mean(B) mean(A)‖ / ‖mean(B A)‖ over all adapters of all workers."""
    named, gap, size = variables.by_name(adapters), 0.0, 0.0
    for name in (name for name in named if name.endswith("lora_A")):
        a, b = np.asarray(named[name]), np.asarray(named[name.replace("lora_A", "lora_B")])
        products = (b @ a).mean(0)
        gap += np.square(products - b.mean(0) @ a.mean(0)).sum()
        size += np.square(products).sum()
    return float(np.sqrt(gap / size))


def runs(path: pathlib.Path, arms: Sequence[str], rates: Sequence[float], seeds: int) -> Iterator[Run]:
    """All runs in order. The later ones read their rates from the rows of tuning, which must be in `path` by then."""
    yield from (Run("tuning", "shuffled", arm, rate, 100) for arm in arms for rate in rates)
    tuned = [row for row in csv_rows.read(path) if row["stage"] == "tuning" and np.isfinite(row["loss"])]
    best = {arm: min((row["loss"], row["rate"]) for row in tuned if row["arm"] == arm)[1] for arm in arms}
    for seed, data, arm in itertools.product(range(seeds), DATA, arms):
        yield Run("seeds", data, arm, best[arm], seed)
    yield from (Run("long", "sites", arm, best[arm], 0) for arm in arms)
    yield from (Run("lora", "sites", arm, best[arm], s) for s in range(min(2, seeds)) for arm in arms if arm in OF_LORA)


def report(out: pathlib.Path) -> str:
    """Draws held-out loss against bytes, and returns a table of paired differences with their 95 % intervals."""
    groups: dict[tuple[str, str], dict[str, list[dict]]] = {}
    for row in csv_rows.read(out / "runs.csv"):
        if row["stage"] != "tuning":
            groups.setdefault((row["stage"], row["data"]), {}).setdefault(row["arm"], []).append(row)
    figure, lines = Figure(figsize=(4 * len(groups), 4), layout="constrained"), []
    for axes, (group, arms) in zip(figure.subplots(1, len(groups), squeeze=False)[0], groups.items(), strict=True):
        losses = {arm: {row["seed"]: row["loss"] for row in rows} for arm, rows in arms.items()}
        for arm, rows in arms.items():
            loss, megabytes, gap = (np.mean([row[key] for row in rows]) for key in ("loss", "sent", "product_gap"))
            megabytes /= 1e6
            others = (losses.get(other) for other in ("allreduce", "diloco", "one average"))
            differences = [f"{paired(losses[arm], to):.4f}" if to and to is not losses[arm] else "" for to in others]
            lines.append((*group, arm, f"{megabytes:.3g}", f"{loss:.4f}", *differences, f"{gap:.2g}"))
            axes.plot([megabytes] * len(rows), list(losses[arm].values()), "o", label=arm)
        axes.set(title=", ".join(group), xscale="log", xlabel="MB sent by a worker", ylabel="held-out loss")
        axes.legend()
    figure.savefig(out / "loss.png")
    header = ("stage", "data", "arm", "MB", "loss", "- allreduce", "- diloco", "- one average", "product gap")
    return as_table(header, lines)


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--texts", type=pathlib.Path, nargs=WORKERS, required=True, help="four kinds of text")
    parser.add_argument("--out", type=pathlib.Path, required=True, help="a folder; other settings need another one")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=144, help=f"a multiple of {OUTER_STEPS}")
    parser.add_argument("--length", type=int, default=64, help="tokens of a row")
    parser.add_argument("--held_out", type=int, default=32, help="rows of each text, to tune and again to test")
    parser.add_argument("--arms", nargs="+", choices=list(ARMS), default=list(ARMS))
    parser.add_argument("--rates", nargs="+", type=float, default=RATES)
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args(argv)
    if args.steps < 1 or args.steps % OUTER_STEPS:
        parser.error(f"--steps must be a positive multiple of {OUTER_STEPS}, got {args.steps}.")
    args.out.mkdir(parents=True, exist_ok=True)
    path, study = args.out / "runs.csv", Study(args)
    done = {Run(*(row[key] for key in Run._fields)) for row in csv_rows.read(path)}
    for run in runs(path, args.arms, args.rates, args.seeds):
        if run not in done:
            row = run._asdict() | study.train(run)
            csv_rows.append(path, [row], list(row))
    print(report(args.out))


if __name__ == "__main__":
    main()
