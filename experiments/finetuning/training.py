"""One run of the study: four workers, each with one row per step."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

import crossover_jax as cj
from crossover_jax.costs.traced import wire_bytes
from crossover_jax.trainer.tasks import variables
from experiments.finetuning import arms
from experiments.finetuning.arms import WORKERS
from experiments.finetuning.model import Problem

PyTree = Any


class Run(NamedTuple):
    stage: str
    data: str  # "shuffled", or "sites": each worker has one of the texts
    arm: str
    steps: int
    rate: float
    seed: int


def train(run: Run, problem: Problem, held_out: int) -> dict[str, Any]:
    """Of each text, the first `held_out` rows are for tuning, as many for testing, and the rest for training."""
    first = problem.first(run.seed)
    schedule = optax.warmup_cosine_decay_schedule(0, run.rate, run.steps // 10, run.steps)
    rates = np.asarray(schedule(np.arange(run.steps)))
    step = _compiled_step(run.arm, problem.loss)
    state = cj.copies((first, arms.ARMS[run.arm](0.0).init(first)), WORKERS)
    texts, rows = order(run, problem.labels.shape[1] - 2 * held_out)
    for t in range(run.steps):
        at = texts[t, :, None], 2 * held_out + rows[t, :, None]
        state = step(state, problem.inputs[at], problem.labels[at], problem.frozen, rates[t], np.int32(t))
        jax.block_until_ready(state)  # steps that wait in a queue would each hold their memory
    params, _ = state
    scored = range(held_out) if run.stage == "tuning" else range(held_out, 2 * held_out)
    return {
        "loss": held_out_loss(cj.mean_over_workers(params), problem, scored),
        "sent": sent_bytes(run, first),
        "consensus_distance": round(float(cj.consensus_distance(params)), 4),
        "product_gap": round(product_gap(params), 6) if run.stage == "lora" else "",
    }


@functools.cache
def _compiled_step(arm: str, loss: Callable) -> Callable:
    """The rate is an argument, so that all runs of an arm share one program."""

    def step(state: PyTree, x: jax.Array, labels: jax.Array, frozen: PyTree, rate: jax.Array, t: jax.Array) -> PyTree:
        params, own = state
        return arms.ARMS[arm](rate).update(jax.grad(loss)(params, frozen, x, labels), own, params, t)

    return cj.per_worker(step, WORKERS, replicated=("frozen", "rate", "t"))


_jitted = functools.cache(jax.jit)


def held_out_loss(params: PyTree, problem: Problem, rows: range) -> float:
    """Nats per token on these rows of all texts."""
    loss = _jitted(problem.loss)
    losses = [float(loss(params, problem.frozen, problem.inputs[:, i], problem.labels[:, i])) for i in rows]
    return round(float(np.mean(losses)), 5)


def order(run: Run, num_rows: int) -> tuple[np.ndarray, np.ndarray]:
    """Texts and rows, `[steps, workers]`. Shuffled data are the rows of the sites, dealt out at random."""
    rng = np.random.default_rng(run.seed)
    rows = np.stack([rng.permutation(num_rows)[: run.steps] for _ in range(WORKERS)], axis=1)
    texts = np.indices(rows.shape)[1]
    if run.data == "sites":
        return texts, rows
    dealt = rng.permutation(rows.size).reshape(rows.shape)
    return texts.ravel()[dealt], rows.ravel()[dealt]


def sent_bytes(run: Run, params: PyTree) -> int:
    """What one worker sends in a run, with a last average in float32 where workers end with different models."""
    algorithm = arms.ARMS[run.arm](0.0)
    each = wire_bytes(algorithm.update, params, algorithm.init(params), params, np.int32(0), num_workers=WORKERS)
    if run.arm.startswith(arms.ALLREDUCE):
        return round(each * run.steps)
    if run.arm == arms.DILOCO:  # with a traced step, the outer step counts as if it were due
        return round(each * (run.steps // arms.OUTER_EVERY))
    return round(each * run.steps + wire_bytes(cj.average(), params, 0, num_workers=WORKERS))


def product_gap(adapters: PyTree) -> float:
    """‖mean(B A) − mean(B) mean(A)‖ / ‖mean(B A)‖ over all adapters of all workers."""
    named = variables.by_name(adapters)
    gap = size = 0.0
    for name in (name for name in named if name.endswith("lora_A")):
        a = np.asarray(named[name])
        b = np.asarray(named[name.replace("lora_A", "lora_B")])
        products = (b @ a).mean(0)
        gap += np.square(products - b.mean(0) @ a.mean(0)).sum()
        size += np.square(products).sum()
    return float(np.sqrt(gap / size))
