"""nanoGPT's recipe for CPUs in a plain Flax NNX loop, with four workers, streamed `diloco` and Muon.

    python examples/pretraining/nanogpt.py input.txt
    python examples/pretraining/nanogpt.py input.txt --algorithm=allreduce --optimizer=adamw --lr=4e-3

Any text will do. The recipe's is Tiny Shakespeare, `data/tinyshakespeare/input.txt` of github.com/karpathy/char-rnn:
four layers of width 128 take 2,000 steps of 12 × 64 characters, and the last tenth is held out.
"""

import argparse
import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import crossover_jax as cj
from crossover_jax.costs.traced import wire_bytes

WORKERS, BATCH, CONTEXT, HEADS = 4, 12, 64, 4


class Block(nnx.Module):
    def __init__(self, width: int, layers: int, rngs: nnx.Rngs):
        def linear(inputs: int, outputs: int, deviation: float = 0.02) -> nnx.Linear:
            return nnx.Linear(
                inputs, outputs, use_bias=False, kernel_init=nnx.initializers.normal(deviation), rngs=rngs
            )

        residual = 0.02 / (2 * layers) ** 0.5
        self.attention_norm = nnx.LayerNorm(width, use_bias=False, rngs=rngs)
        self.qkv, self.out = linear(width, 3 * width), linear(width, width, residual)
        self.mlp_norm = nnx.LayerNorm(width, use_bias=False, rngs=rngs)
        self.up, self.down = linear(width, 4 * width), linear(4 * width, width, residual)

    def __call__(self, x: jax.Array) -> jax.Array:
        heads = self.qkv(self.attention_norm(x)).reshape(-1, CONTEXT, 3 * HEADS, x.shape[-1] // HEADS)
        x += self.out(jax.nn.dot_product_attention(*jnp.split(heads, 3, axis=2), is_causal=True).reshape(x.shape))
        return x + self.down(nnx.gelu(self.up(self.mlp_norm(x))))


class GPT(nnx.Module):
    def __init__(self, vocabulary: int, width: int, layers: int, rngs: nnx.Rngs):
        self.tokens = nnx.Embed(vocabulary, width, embedding_init=nnx.initializers.normal(0.02), rngs=rngs)
        self.positions = nnx.Embed(CONTEXT, width, embedding_init=nnx.initializers.normal(0.02), rngs=rngs)
        self.blocks = nnx.Sequential(*(Block(width, layers, rngs) for _ in range(layers)))
        self.norm = nnx.LayerNorm(width, use_bias=False, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.tokens(tokens) + self.positions(jnp.arange(CONTEXT))[None]
        x = self.blocks(x.reshape(tokens.size, -1))
        return self.tokens.attend(self.norm(x)).reshape(*tokens.shape, -1)


def loss_fn(model: GPT, batch: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(model(batch[:, :-1]), batch[:, 1:]).mean()


def train_step(model: GPT, optimizer: nnx.Optimizer, batch: jax.Array) -> jax.Array:
    loss, grads = nnx.value_and_grad(loss_fn)(model, batch)
    optimizer.update(model, grads)
    return loss


def make_optimizer(model: GPT, args: argparse.Namespace) -> optax.GradientTransformation:
    roles = cj.weight_roles(loss_fn, model, np.zeros((BATCH, CONTEXT + 1), np.int32))
    rate, weight_decay = cj.muon_defaults(model, roles, args.steps, args.learning_rate)
    schedule = optax.warmup_cosine_decay_schedule(0.0, rate, args.steps // 20, args.steps, rate / 10)
    optimizer = cj.muon(schedule, roles, weight_decay=weight_decay)
    if args.optimizer == "adamw":
        optimizer = optax.adamw(schedule, b2=0.99, weight_decay=0.1, mask=cj.decay_mask(roles))
    return optax.chain(optax.clip_by_global_norm(1.0), optimizer)


def make_diloco(inner: optax.GradientTransformation, args: argparse.Namespace) -> cj.Algorithm:
    outer = optax.sgd(1.0, momentum=args.outer_momentum, nesterov=True)
    return cj.diloco(inner, outer, args.every, stream=True, wire=args.wire)


def print_bytes(algorithm: cj.Algorithm, model: GPT) -> None:
    params = nnx.state(model, nnx.Param)
    sent = wire_bytes(lambda x: algorithm.update(x, algorithm.init(x), x, 0), params, num_workers=WORKERS)
    by_allreduce = wire_bytes(lambda x: jax.lax.pmean(x, "worker"), params, num_workers=WORKERS)
    print(f"a worker sends {sent:.0f} bytes per step, 1/{by_allreduce / sent:.0f} of AllReduce's")


def take_windows(tokens: np.ndarray, starts: np.ndarray) -> np.ndarray:
    return tokens[starts[:, None] + np.arange(CONTEXT + 1)]


def main(argv: list[str] | None = None) -> float:
    parser = argparse.ArgumentParser(description="nanoGPT's recipe for CPUs, with four workers")
    parser.add_argument("text", type=pathlib.Path)
    parser.add_argument("--algorithm", choices=["diloco", "allreduce"], default="diloco")
    parser.add_argument("--optimizer", choices=["muon", "adamw"], default="muon")
    parser.add_argument("--learning_rate", "--lr", type=float, help="by default that of cj.muon_defaults")
    for name, default in {"steps": 2000, "layers": 4, "width": 128, "seed": 0}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    for name, default in {"every": 20, "wire": "int2", "outer_momentum": 0.5}.items():
        parser.add_argument(f"--{name}", type=type(default), default=default, help="of cj.diloco, with its default")
    args = parser.parse_args(argv)

    alphabet, tokens = np.unique(np.frombuffer(args.text.read_bytes(), np.uint8), return_inverse=True)
    train, held_out = np.split(tokens.astype(np.int32), [len(tokens) * 9 // 10])
    model = GPT(len(alphabet), args.width, args.layers, nnx.Rngs(args.seed))
    tx, workers = make_optimizer(model, args), 1  # AllReduce computes what one worker does with the whole batch
    if args.algorithm == "diloco":
        algorithm = make_diloco(tx, args)
        print_bytes(algorithm, model)
        tx, workers = cj.as_optax(algorithm), WORKERS
    state = cj.copies((model, nnx.Optimizer(model, tx, wrt=nnx.Param)), workers)
    step = cj.per_worker(cj.in_place(train_step), workers, split=["batch"])

    rng = np.random.default_rng(args.seed)
    for i in range(args.steps):
        state, loss = step(state, take_windows(train, rng.integers(len(train) - CONTEXT, size=BATCH)))
        if i % 200 == 0:
            print(f"step {i}: loss {loss.mean():.3f}", flush=True)

    model = cj.final_model(*state)
    batches = np.array_split(take_windows(held_out, np.arange(0, len(held_out) - CONTEXT, CONTEXT)), 8)
    loss = np.average([nnx.jit(loss_fn)(model, batch) for batch in batches], weights=list(map(len, batches)))
    print(f"held-out loss {loss:.4f}")
    return float(loss)


if __name__ == "__main__":
    main()
