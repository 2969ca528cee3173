"""What an island costs as its model grows: two processes on this machine, with a step that only scales and sleeps.

    python -m benchmarks.islands_size --layers=3      # 13 million parameters
    python -m benchmarks.islands_size --layers=30     # the shapes of SmolLM2-135M

The first island founds the run, and the second joins while it trains. The loopback is not limited, so they exchange as
much as `--buffer_mib` allows: a smaller buffer stands for a slower link. Times are of use only on an idle machine.
"""

import argparse
import multiprocessing
import resource
import tempfile
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import crossover_jax as cj
from crossover_jax import islands

LAYER = {
    **{"q": (576, 576), "k": (576, 192), "v": (576, 192), "o": (576, 576)},
    **{"gate": (576, 1536), "up": (576, 1536), "down": (1536, 576)},
}


def peak_memory() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def island(name: str, roster: str, args: argparse.Namespace) -> None:
    """Train until the newcomer has taken `--steps` steps, and print the costs."""
    params = {
        f"{i}/{key}": jnp.full(shape, 0.1, jnp.float32) for i in range(args.layers) for key, shape in LAYER.items()
    }
    params["embedding"] = jnp.full((49152 * args.layers // 30, 576), 0.1, jnp.float32)
    model = sum(leaf.nbytes for leaf in params.values())
    step = jax.jit(lambda state: jax.tree.map(lambda x: x * 1.001 if x.ndim else x, state), donate_argnums=0)
    state = jax.block_until_ready(step((params, optax.adam(1e-4).init(params))))
    memory = peak_memory()
    began = time.perf_counter()
    keys = {"cut": cj.by_size(8), "wire": "int8", "donate": True, "buffer": args.buffer_mib << 20}
    own = islands.Island(islands.directory(roster), name, like=state[0], tls=None, **keys)
    state = own.join(state, found=name == "a")
    joined = time.perf_counter() - began
    processor = time.process_time()
    calls = []
    while own.clock < args.steps:  # only the newcomer delivers, so both end together
        state = jax.block_until_ready(step(state))
        time.sleep(1.0)
        began = time.perf_counter()
        state = jax.block_until_ready(own.exchange(state[0], state, delivered=int(name == "b"))), state[1]
        calls.append(time.perf_counter() - began)
    status = own.status()
    print(
        f"{name}: {model / 4e6:.0f}M parameters, join {joined:.1f} s, exchange() median {np.median(calls):.3f} s, "
        f"longest {max(calls):.2f} s, processor {(time.process_time() - processor) / len(calls):.2f} s a step, "
        f"memory beyond the state {(peak_memory() - memory) / model:.2f} models, "
        f"{status['exchanged']} segments in {len(calls)} steps",
        flush=True,
    )
    time.sleep(2.0)  # so that the other one hears of the end
    own.leave()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, default=3)
    parser.add_argument("--steps", type=int, default=20, help="steps of the newcomer")
    parser.add_argument("--buffer_mib", type=int, default=64, help="`buffer` of `Island`")
    args = parser.parse_args()
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as roster:
        processes = [context.Process(target=island, args=(name, roster, args), daemon=True) for name in "ab"]
        for process in processes:
            process.start()
        while any(process.is_alive() for process in processes) and not any(process.exitcode for process in processes):
            time.sleep(0.2)
    return int(any(process.exitcode for process in processes))


if __name__ == "__main__":
    raise SystemExit(main())
