"""Measurements on one GPU: a step beside a plain loop, a round's packing, simulated workers.

    python -m benchmarks.gpu images     # ResNet-50 in bfloat16: our step with one worker, and a loop of flax and optax
    python -m benchmarks.gpu pack       # a round on ResNet-50's leaves where one device hears itself, beside a copy
    python -m benchmarks.gpu simulated  # 64 workers of a ResNet-20 on one device, beside one model on all their images

Random images lie on the device. Loops take turns of `--each` steps, which are waited for together. Ratios compare
images per second with the first line's in the same turn, and the figures are medians. Without an accelerator only
`--platform=cpu` measures, because a CPU's figures say nothing about a GPU.

`pack` runs all rounds of a turn in one program, so that no launch from Python counts. A pass reads and writes the model
once, as the copy does. A permute from a device to itself copies its message, in place of the network.
"""

import argparse
import ast
import functools
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
import optax
from flax import nnx
from jax import lax

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax._base.text_tables import as_table
from crossover_jax.trainer import data, models
from crossover_jax.trainer.configs import fashion_mnist
from crossover_jax.trainer.core import program
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.settings.checks import check_settings
from crossover_jax.trainer.tasks.builtin import normalised

NO_ACCELERATOR = "JAX finds no accelerator here; --platform=cpu measures the CPU instead."


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=list(WHAT))
    parser.add_argument("--platform", choices=["cpu"], help="measure this machine's CPU instead")
    parser.add_argument("--dataset", default="imagenet2012", help="dataset whose image shape is used")
    parser.add_argument("--model", default="resnet50")
    parser.add_argument("--options", type=ast.literal_eval, default={"dtype": "bfloat16"}, help="model's options")
    parser.add_argument("--examples", type=int, default=256, help="examples of each worker")
    parser.add_argument("--workers", type=int, default=64, help="simulated workers")
    parser.add_argument("--turns", type=int, default=15, help="turns of each loop")
    parser.add_argument("--each", type=int, default=5, help="steps of a turn")
    parser.add_argument("--rounds", type=int, default=200, help="rounds in a turn of `pack`")
    parser.add_argument("--segments", type=int, default=8, help="segments of `pack`")
    if "simulated" in argv:
        parser.set_defaults(dataset="cifar10", model="resnet20", options={}, examples=32)
    args = parser.parse_args(argv)
    if args.platform:
        jax.config.update("jax_platforms", "cpu")
    try:
        if not args.platform and jax.default_backend() == "cpu":
            raise ValueError(NO_ACCELERATOR)
        print(WHAT[args.what](args))
    except (ValueError, RuntimeError) as error:
        sys.exit(f"error: {error}")


class Loop:
    """A step `(state, t) -> (state, loss)` with its state in place."""

    def __init__(self, step: Callable[[Any, int], tuple[Any, Any]], state: Any):
        self._step, self.state, self.loss, self._t = step, state, None, 0

    def turn(self, count: int) -> float:
        """Seconds per step, over `count` steps that are waited for together."""
        began = time.perf_counter()
        for _ in range(count):
            self.state, self.loss = self._step(self.state, self._t)
            self._t += 1
        jax.block_until_ready((self.state, self.loss))
        return (time.perf_counter() - began) / count


def take_turns(loops: Sequence[Loop], turns: int, each: int) -> list[tuple[float, ...]]:
    """Seconds per step, by loop and turn. One more turn comes first, longer by a step, to compile and warm up."""
    for loop in loops:
        loop.turn(each + 1)
    return list(zip(*([loop.turn(each) for loop in loops] for _ in range(turns)), strict=True))


def as_text(device: jax.Device, header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return f"{device.device_kind} ({device.platform}), JAX {jax.__version__}\n{as_table(header, rows)}"


def compare(loops: dict[str, Loop], images: int, args: argparse.Namespace) -> str:
    """A table row for each loop, at `images` images per step."""
    seconds = take_turns(list(loops.values()), args.turns, args.each)
    rows = []
    for name, own in zip(loops, seconds, strict=True):
        ratios, median = [a / b for a, b in zip(seconds[0], own, strict=True)], statistics.median(own)
        rates = (f"{statistics.median(ratios):.3f}", f"{min(ratios):.2f}", f"{max(ratios):.2f}")
        rows.append((name, f"{1e3 * median:.2f}", f"{images / median:.0f}", *rates))
    return as_text(jax.devices()[0], ("", "ms", "images/s", "ratio", "from", "to"), rows)


def make_config(args: argparse.Namespace, workers: int, examples: int, **keys: Any) -> ml_collections.ConfigDict:
    config = fashion_mnist.get_config()
    config.num_workers, config.batch_size = workers, workers * examples
    config.eval_batch_size = config.batch_size
    config.dataset.name, config.model.name = args.dataset, args.model
    config.model.options = ml_collections.ConfigDict(args.options)
    config.update(keys)
    check_settings(config)
    return config


def make_batch(dataset: data.Dataset, examples: int) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(0)
    image = rng.integers(256, size=(examples, *dataset.image_shape), dtype=np.uint8)
    return {"image": image, "label": rng.integers(dataset.num_classes, size=examples, dtype=np.int32)}


def make_library_loop(config: ml_collections.ConfigDict) -> Loop:
    """The step of `train.py`: a single worker on a mesh of one device, several workers simulated."""
    dataset = data.describe(config.dataset.name)
    config.simulate = "no" if config.num_workers == 1 else "yes"
    where = program.place_workers(config, jax.devices()[:1])
    setup = program.make_program(config, dataset, where, 1000)
    batch = make_batch(dataset, config.batch_size)
    placed = setup.place_batch([{k: x.reshape(config.num_workers, -1, *x.shape[1:]) for k, x in batch.items()}])
    return Loop(lambda state, t: setup.step(state, placed, setup.place_step(t)), cj.copies(setup.init, where))


def make_plain_loop(config: ml_collections.ConfigDict) -> Loop:
    """The same model, optimizer and batch without workers, axes or any metric but the loss."""
    dataset = data.describe(config.dataset.name)
    graphdef, params, statistics = build_model(dataset, config.model.name, config.model.options)
    optimizer = make_optimizer(config, 1000)
    placed = jax.device_put(make_batch(dataset, config.batch_size))

    def loss(params, statistics, batch):
        model = nnx.merge(graphdef, params, statistics, copy=True)
        logits = model(normalised(batch["image"], dataset.mean, dataset.std), train=True, key=None)
        value = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]).mean()
        return value, nnx.to_pure_dict(nnx.state(model, nnx.BatchStat))

    @functools.partial(jax.jit, donate_argnums=0)
    def step(state, batch):
        params, statistics, inner = state
        (value, statistics), grads = jax.value_and_grad(loss, has_aux=True)(params, statistics, batch)
        updates, inner = optimizer.update(grads, inner, params)
        return (optax.apply_updates(params, updates), statistics, inner), value

    return Loop(lambda state, t: step(state, placed), (params, statistics, optimizer.init(params)))


def build_model(dataset: data.Dataset, name: str, options: Mapping[str, Any]) -> tuple[nnx.GraphDef, Any, Any]:
    shape = {"num_classes": dataset.num_classes, "image_shape": dataset.image_shape}
    return models.build(name, **shape, seed=0, **options)


def compare_images(args: argparse.Namespace) -> str:
    config = functools.partial(make_config, args, 1, args.examples)
    loops = {"plain": make_plain_loop(config())}
    loops |= {f"ours, {name}": make_library_loop(config(algorithm=name)) for name in ("alone", "allreduce")}
    return compare(loops, args.examples, args)


def compare_simulated(args: argparse.Namespace) -> str:
    total = args.workers * args.examples
    loops = {"one model": make_library_loop(make_config(args, 1, total, algorithm="alone"))}
    for name in ("alone", "crossover"):
        loops[f"{args.workers} workers, {name}"] = make_library_loop(
            make_config(args, args.workers, args.examples, algorithm=name)
        )
    return compare(loops, total, args)


def measure_packing(args: argparse.Namespace) -> str:
    shapes = jax.eval_shape(lambda: build_model(data.describe(args.dataset), args.model, args.options)[1])
    num_bytes = sum(4 * x.size for x in jax.tree.leaves(shapes))
    mesh = cj.make_mesh(1, devices=jax.devices()[:1])
    mixes: dict[str, cj.Mix] = {"copy": lambda x, t: x + 1}
    for wire in ("float32", "bfloat16", "int8"):
        mixes[f"round in {wire}"] = make_round_to_oneself(args.segments, wire)
    loops = []
    for name, mix in mixes.items():
        one = jax.ShapeDtypeStruct((num_bytes // 4,), np.float32) if name == "copy" else shapes
        state = cj.copies(lambda one=one: jax.tree.map(lambda x: jnp.ones(x.shape, x.dtype), one), mesh)
        run = cj.per_worker(repeat(mix, args.rounds), mesh)
        loops.append(Loop(lambda state, t, run=run: (run(state), None), state))
    copy, *_ = medians = [statistics.median(own) / args.rounds for own in take_turns(loops, args.turns, 1)]
    rows = [
        (name, f"{1e3 * own:.4f}", f"{2 * num_bytes / own / 1e9:.1f}", f"{own / copy:.2f}")
        for name, own in zip(mixes, medians, strict=True)
    ]
    leaves = f"{num_bytes} bytes in {len(jax.tree.leaves(shapes))} leaves"
    return as_text(mesh.devices.flat[0], (leaves, "ms", "GB/s, as one pass", "passes"), rows)


def make_round_to_oneself(segments: int, wire: str) -> cj.Mix:
    """A round on `segments` channels in which the only worker hears itself."""
    pool = topology.Pool.from_peers(np.zeros((segments, 1, 1), int), 0.5)
    return cj.gossip(pool, cj.by_size(segments), wire=wire)


def repeat(mix: cj.Mix, count: int) -> Callable[[Any], Any]:
    return lambda tree: lax.fori_loop(0, count, lambda t, tree: mix(tree, t), tree)


WHAT = {
    "images": compare_images,
    "pack": measure_packing,
    "simulated": compare_simulated,
}

if __name__ == "__main__":
    main(sys.argv[1:])
