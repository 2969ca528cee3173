"""Crossover-SGD (arXiv:2012.15198) in one file: a small ResNet, with Flax, optax, orbax and TFDS. Read it, and copy it.

Each worker trains its own copy of the model. After every step, it averages each segment of its parameters with another
peer. In a clone, these commands train eight workers to about 90 % on Fashion-MNIST, in two minutes on two cores:

    make minimal    # pip install '.[trainer]', and then:
                    # crossover-jax prepare fashion_mnist --data_dir data
                    # python experiments/minimal.py

The same command resumes a run. On several hosts, start it on each with `--num_processes`, or by Slurm's `srun`, and
with a shared `--workdir`. That may be gs://BUCKET/FOLDER, after `pip install '.[gcs]'`.
"""

import argparse
import glob
import os
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import tensorflow_datasets as tfds
from flax import linen as nn
from flax.training import train_state

import crossover_jax as cj

Batch = tuple[np.ndarray, np.ndarray]  # images and labels
RECIPE = ("algorithm", "num_workers", "batch_size", "learning_rate", "epochs", "dataset")  # fixed for a whole run


class Block(nn.Module):
    """Two convolutions and a shortcut."""

    width: int
    stride: int

    @nn.compact
    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        y = nn.Conv(self.width, (3, 3), self.stride, use_bias=False)(x)
        y = nn.relu(nn.BatchNorm(not train, momentum=0.9)(y))
        y = nn.Conv(self.width, (3, 3), use_bias=False)(y)
        y = nn.BatchNorm(not train, momentum=0.9)(y)
        shortcut = x if x.shape == y.shape else nn.Conv(self.width, (1, 1), self.stride)(x)
        return nn.relu(shortcut + y)


class ResNet(nn.Module):
    """A ResNet of eight layers."""

    num_classes: int

    @nn.compact
    def __call__(self, images: jax.Array, train: bool) -> jax.Array:
        x = nn.Conv(16, (3, 3), 2)(images / 127.5 - 1)
        for width, stride in ((16, 1), (32, 2), (64, 2)):
            x = Block(width, stride)(x, train)
        return nn.Dense(self.num_classes)(x.mean((1, 2)))


class TrainState(train_state.TrainState):
    """One worker's state. BatchNorm's statistics are not exchanged."""

    batch_stats: Any


def make_optimizer(
    algorithm: str, sgd: optax.GradientTransformation, params: Any, num_workers: int
) -> optax.GradientTransformation:
    """Add communication to `sgd`. Nothing else in this file depends on the algorithm."""
    if algorithm == "paper":
        segments = cj.by_module(params)  # each block of the model travels to a peer of its own
        pool = cj.topology.balanced(num_workers, 16)  # random permutations: every worker sends once and receives once
        table = cj.topology.sample(segments.num_segments, pool.num_rounds)  # which of them a segment takes at a step
        return cj.as_optax(cj.mix_after(sgd, cj.gossip(pool, segments, table)))  # x <- W (x + update)
    if algorithm == "sgp":  # the whole model travels to one peer
        return cj.as_optax(cj.sgp(sgd, num_workers))
    if algorithm == "allreduce":  # all workers average their gradients
        return cj.as_optax(cj.allreduce_sgd(sgd))
    return cj.with_crossover(sgd)  # advised: equal segments in int8, which travel while the gradient is computed


def make_workers(num_workers: int) -> Any:
    """Place the workers on the devices of all hosts."""
    if jax.device_count() < num_workers:
        return cj.on_devices(num_workers)  # a device simulates several workers
    # The hierarchy: gossip runs along the outer axis, "worker", and the devices of a worker all-reduce along "data".
    return cj.make_mesh(num_workers, {"data": jax.device_count() // num_workers})


def train_step(state: TrainState, batch: Batch) -> tuple[TrainState, jax.Array]:
    """Take one worker's step, which is the same as on a single device."""
    images, labels = batch

    def loss_fn(params: Any) -> tuple[jax.Array, Any]:
        variables = {"params": params, "batch_stats": state.batch_stats}
        logits, updated = state.apply_fn(variables, images, train=True, mutable="batch_stats")
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean(), updated["batch_stats"]

    (loss, batch_stats), grads = jax.value_and_grad(loss_fn, has_aux=True)(state.params)
    return state.apply_gradients(grads=grads, batch_stats=batch_stats), loss


@jax.jit
def count_correct(state: TrainState, batch: Batch) -> jax.Array:
    """Count the images that one model classifies correctly."""
    images, labels = batch
    logits = state.apply_fn({"params": state.params, "batch_stats": state.batch_stats}, images, train=False)
    return (logits.argmax(-1) == labels).sum()


def evaluate(state: TrainState, data: Batch, batch_size: int = 500) -> float:
    """Return the accuracy of the workers' average, which is the model to keep."""
    average, (images, labels) = cj.mean_over_workers(state), data
    parts = (slice(start, start + batch_size) for start in range(0, len(labels), batch_size))
    return sum(count_correct(average, (images[part], labels[part])).item() for part in parts) / len(labels)


def read_split(builder: tfds.core.DatasetBuilder, split: str) -> Batch:
    """Decode a split into memory. Every host holds all of it."""
    examples = list(builder.as_data_source(split))
    return np.stack([x["image"] for x in examples]), np.array([x["label"] for x in examples], np.int32)


def train(args: argparse.Namespace) -> None:
    """Train from the newest checkpoint in the workdir, or from the start, and save after every epoch."""
    builder = tfds.builder(args.dataset, data_dir=args.data_dir)
    (images, labels), test_data = read_split(builder, "train"), read_split(builder, "test")
    steps_per_epoch = len(labels) // args.batch_size
    num_steps = args.epochs * steps_per_epoch

    model = ResNet(builder.info.features["label"].num_classes)
    variables = jax.jit(model.init, static_argnames="train")(jax.random.key(0), images[:1], train=False)
    schedule = optax.warmup_cosine_decay_schedule(0.0, args.learning_rate, num_steps // 10, num_steps)
    sgd = optax.chain(optax.add_decayed_weights(5e-4), optax.sgd(schedule, momentum=0.9, nesterov=True))
    tx = make_optimizer(args.algorithm, sgd, variables["params"], args.num_workers)

    workers = make_workers(args.num_workers)
    state = cj.copies(TrainState.create(apply_fn=model.apply, tx=tx, **variables), workers)  # leaves: [workers, ...]
    step = cj.per_worker(train_step, workers, split=["batch"])  # one `shard_map`; each worker gets its part of a batch

    folder = args.workdir or f"runs/minimal/{args.algorithm}"
    folder = folder if "://" in folder else os.path.abspath(os.path.expanduser(folder))
    if glob.has_magic(folder) or folder.partition("://")[0] not in (folder, "gs"):
        raise ValueError(f"--workdir must be a path without [ * ?, or such a gs:// URL, for orbax; got {folder}.")
    recipe = {name: getattr(args, name) for name in RECIPE}
    options = ocp.CheckpointManagerOptions(max_to_keep=2)
    with ocp.CheckpointManager(folder, options=options, item_handlers=ocp.StandardCheckpointHandler()) as checkpoints:
        if first_epoch := checkpoints.latest_step() or 0:
            stored = checkpoints.metadata(first_epoch).custom_metadata or recipe
            if changed := " ".join(f"--{name}={stored[name]}" for name in RECIPE if stored[name] != recipe[name]):
                raise ValueError(f"the run in {folder} has {changed}: pass that, or name a new --workdir.")
            state = checkpoints.restore(first_epoch, args=ocp.args.StandardRestore(state))
            log(f"resuming after epoch {first_epoch} of {args.epochs}, from {folder}")
        for epoch in range(first_epoch, args.epochs):
            order = np.random.default_rng(epoch).permutation(len(labels))  # the same on every host, and after a resume
            total_loss = 0.0  # of each worker
            for indices in np.split(order[: steps_per_epoch * args.batch_size], steps_per_epoch):
                state, losses = step(state, (images[indices], labels[indices]))
                total_loss += losses
            checkpoints.save(epoch + 1, args=ocp.args.StandardSave(state), custom_metadata=recipe)
            loss, accuracy = jnp.mean(total_loss) / steps_per_epoch, evaluate(state, test_data)
            distance = cj.consensus_distance(state.params)
            log(f"epoch {epoch + 1}: loss {loss:.3f}, test accuracy {accuracy:.2%}, workers {distance:.3f} apart")


def log(line: str) -> None:
    """Print a line on the first host."""
    if jax.process_index() == 0:
        print(line, flush=True)


def find_gpus(args: argparse.Namespace) -> list[int] | None:
    """Return all GPUs of a host on which Slurm has started one process. JAX would take only the first."""
    is_alone = os.environ.get("SLURM_STEP_NUM_NODES") == str(args.num_processes)
    if not is_alone or "JAX_LOCAL_DEVICE_IDS" in os.environ:
        return None
    return list(range(int(os.environ.get("SLURM_GPUS_ON_NODE", 0)))) or None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--algorithm", choices=["paper", "sgp", "allreduce", "advised"], default="paper")
    parser.add_argument("--num_workers", type=int, default=8, help="a divisor or a multiple of the number of devices")
    parser.add_argument("--batch_size", type=int, default=256, help="of all workers together")
    parser.add_argument("--learning_rate", type=float, default=0.2)
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--dataset", default="fashion_mnist", help="images of one size, which TFDS has prepared")
    parser.add_argument("--data_dir", default="data")
    parser.add_argument("--workdir", help="for checkpoints; by default runs/minimal/ALGORITHM")
    parser.add_argument("--num_processes", type=int, default=int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)))
    parser.add_argument("--process_id", type=int, help="found automatically under Slurm and on TPU pods")
    parser.add_argument("--coordinator", help="HOST:PORT of process 0; found automatically too")
    args = parser.parse_args()
    if args.num_processes > 1:
        jax.distributed.initialize(args.coordinator, args.num_processes, args.process_id, find_gpus(args))
    train(args)


if __name__ == "__main__":
    main()
