"""What an island costs as its model grows: two islands, whose step only scales the state and then sleeps.

    sudo python -m benchmarks.islands_size --layers=30 --rate=100mbit    # the shapes of SmolLM2-135M
    python -m benchmarks.islands_size --layers=3                         # 13 million parameters, on the loopback

Island a founds the run, and b joins while it trains. The state has Adam's moments. They gossip in int8, or with
--algorithm=diloco take outer steps. Times need an idle machine.
"""

import argparse
import json
import pathlib
import resource
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj
from benchmarks.network import hosts
from crossover_jax import islands
from crossover_jax._base.text_tables import as_table
from crossover_jax.costs.calibration import bits_per_second
from crossover_jax.trainer.launch.supervisor import ProcessGroup

LAYER = {
    **{"q": (576, 576), "k": (576, 192), "v": (576, 192), "o": (576, 576)},
    **{"gate": (576, 1536), "up": (576, 1536), "down": (1536, 576)},
}
NAMES = "ab"
WARM_UP = 5  # steps of the newcomer in which the islands measure their link
TIMEOUT = 3600


class Call(NamedTuple):
    """One call of `exchange`, and the counters after it."""

    seconds: float
    clock: float
    time: float
    processor: float
    sent: int


def peak_memory() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def first_state(layers: int) -> Any:
    params = {f"{i}/{key}": jnp.full(shape, 0.1, jnp.float32) for i in range(layers) for key, shape in LAYER.items()}
    params["embedding"] = jnp.full((49152 * layers // 30, 576), 0.1, jnp.float32)
    return params, optax.adam(1e-4).init(params)


def island(args: argparse.Namespace) -> dict[str, Any]:
    """Train until the newcomer has taken its steps, and return what was measured."""
    is_founder = args.host == 0
    step = jax.jit(lambda state: jax.tree.map(lambda x: x * 1.001 if x.ndim else x, state), donate_argnums=0)
    state = jax.block_until_ready(step(first_state(args.layers)))
    memory = peak_memory()
    bind = f"{hosts.address(args.host) if args.rate else '127.0.0.1'}:0"
    keys = {"algorithm": islands.Diloco()} if args.algorithm == "diloco" else {"cut": cj.by_size(8), "wire": "int8"}
    keys |= {"donate": True, "tls": None, "bind": bind}
    own = islands.Island(islands.directory(args.folder / "roster"), NAMES[args.host], like=state[0], **keys)
    is_training, has_ended = args.folder / "training", args.folder / "ended"
    while not is_founder and not is_training.exists():
        time.sleep(0.05)

    began = time.monotonic()
    state = jax.block_until_ready(own.join(state, found=is_founder))
    joined = time.monotonic()
    calls = []
    while own.clock < WARM_UP + args.steps and not has_ended.exists():  # the clock counts the newcomer's steps
        due = time.monotonic() + args.step_seconds
        state = jax.block_until_ready(step(state))
        time.sleep(max(due - time.monotonic(), 0))
        called = time.monotonic()
        state = jax.block_until_ready(own.exchange(state[0], state, delivered=1e-9 if is_founder else 1)), state[1]
        now = time.monotonic()
        calls.append(Call(now - called, own.clock, now, time.process_time(), hosts.sent_bytes() if args.rate else 0))
        is_training.touch()
    memory = peak_memory() - memory
    status = own.status()
    has_ended.touch()
    own.leave()

    of_steps = []
    for _ in range(5):
        before = time.process_time()
        state = jax.block_until_ready(step(state))
        of_steps.append(time.process_time() - before)
    return {
        "model": sum(leaf.nbytes for leaf in jax.tree.leaves(state[0])),
        "state": sum(leaf.nbytes for leaf in jax.tree.leaves(state)),
        "memory": memory,
        "join": (began, joined),
        "calls": calls,
        "period": status.get("period"),
        "participation": status["exchanged"] / max(status["due"], 1),
        "step": statistics.median(of_steps),
    }


def run_islands(args: argparse.Namespace, argv: Sequence[str]) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        program = [sys.executable, "-m", "benchmarks.islands_size", *argv, f"--folder={folder}"]
        commands = [[*program, f"--host={host}"] for host in range(len(NAMES))]
        if args.rate:
            burst = max(hosts.BURST, int(hosts.BURST_S * bits_per_second(args.rate) / 8))
            hosts.run(commands, rate=args.rate, burst=burst, timeout=TIMEOUT)
        else:
            with ProcessGroup() as group:
                for command in commands:
                    group.start(command)
                if not group.wait(grace=0, timeout=TIMEOUT) or group.first_failures:
                    raise RuntimeError("an island has failed, or has not ended")
        return [json.loads(pathlib.Path(folder, f"{name}.json").read_text()) for name in NAMES]


def plain_socket_seconds(num_bytes: int) -> float:
    """The time of so many bytes over the loopback, from memory into memory that the receiver already has."""
    sent = b"\1" * num_bytes
    room = memoryview(bytearray(sent))
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        began = time.monotonic()
        sending = threading.Thread(target=sender.sendall, args=(sent,))
        sending.start()
        with server.accept()[0] as receiver:
            while room:
                room = room[receiver.recv_into(room) :]
        sending.join()
        return time.monotonic() - began


def figures(found: dict[str, Any], rate: str | None) -> dict[str, str]:
    """The costs of one island, from the end of the warm-up on."""
    first, *later = (Call(*call) for call in found["calls"])
    calls = [call for call in later if call.clock >= WARM_UP]
    processor = (calls[-1].processor - calls[0].processor) / (len(calls) - 1)
    shown = {
        "memory beyond the state, in models": f"{found['memory'] / found['model']:.2f}",
        "first exchange()": f"{first.seconds:.3f} s",
        "later ones, median": f"{statistics.median(call.seconds for call in calls):.3f} s",
        "later ones, longest": f"{max(call.seconds for call in later):.3f} s",
        "processor per step": f"{processor:.3f} s",
        "of which the step itself": f"{found['step']:.3f} s",
    }
    if found.get("period"):
        shown |= {"period": f"{found['period']} steps", "participation": f"{found['participation']:.2f}"}
    if rate:
        bits = 8 * (calls[-1].sent - calls[0].sent) / (calls[-1].time - calls[0].time)
        shown["share of the link, with headers"] = f"{bits / bits_per_second(rate):.2f}"
    return shown


def report(founder: dict[str, Any], newcomer: dict[str, Any], rate: str | None) -> str:
    columns = [figures(found, rate) for found in (founder, newcomer)]
    header = (f"{founder['model'] / 4e6:.0f}M parameters", "founder", "newcomer")
    lines = [as_table(header, [(name, *(column[name] for column in columns)) for name in columns[0]])]
    began, joined = newcomer["join"]
    lines.append(f"The join of {newcomer['state'] / 1e6:.0f} MB took {joined - began:.1f} s.")
    if rate:
        lines.append(f"Its payload filled {8 * newcomer['state'] / (joined - began) / bits_per_second(rate):.2f}.")
    else:
        lines.append(f"A plain socket takes {plain_socket_seconds(newcomer['state']):.2f} s.")
    meanwhile = [call.seconds for call in map(Call._make, founder["calls"]) if began < call.time < joined]
    if meanwhile:
        median = statistics.median(meanwhile)
        lines.append(f"Meanwhile the founder's exchange() took {median:.3f} s, and at most {max(meanwhile):.3f} s.")
    return "\n".join(lines)


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--algorithm", choices=("crossover", "diloco"), default="crossover")
    parser.add_argument("--layers", type=int, default=3)
    parser.add_argument("--rate", help="of each island's link, as 100mbit; needs root. Default: the loopback")
    parser.add_argument("--steps", type=int, default=25, help="measured steps of the newcomer")
    parser.add_argument("--step_seconds", type=float, default=1.0)
    parser.add_argument("--host", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=pathlib.Path, help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    if args.steps < WARM_UP:
        parser.error(f"--steps must be at least {WARM_UP}, got {args.steps}.")
    if args.host is not None:
        (args.folder / f"{NAMES[args.host]}.json").write_text(json.dumps(island(args)))
        return
    try:
        if args.rate:
            hosts.enter()
        print(report(*run_islands(args, argv), args.rate))
    except (hosts.Missing, RuntimeError, ValueError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
