"""How much of a long link two islands use, beside a plain socket on the same link. It needs root and /dev/net/tun.

    python -m benchmarks.distance --millions 13 --loss 0.005

The islands use TLS and int8, and sleep instead of computing. A join fetches the parameters in float32, timed from
the call to its return. Everything runs in namespaces of its own: the machine's network stays untouched.
"""

import argparse
import json
import os
import pathlib
import subprocess
import sys
from collections.abc import Sequence

from benchmarks.distance import link, site
from benchmarks.network import hosts
from crossover_jax.islands.network.keys import make_keys
from crossover_jax.trainer.launch.supervisor import ProcessGroup


def measure(args: argparse.Namespace) -> None:
    make_keys(str(args.folder), "ab")
    with ProcessGroup() as group:
        ends = []
        for index in range(2):
            command = ["unshare", "--net", sys.executable, *sys.orig_argv[1:], f"--site={index}"]
            process = group.start(command, stdin=subprocess.PIPE, env=os.environ | {"JAX_PLATFORMS": "cpu"})
            ends.append(link.plug(index, process.pid, args.congestion, args.mtu))
            process.stdin.close()

        def is_over() -> bool:
            return group.poll(grace=0) or all((args.folder / f"end-{index}").exists() for index in range(2))

        link.relay(ends, args.mbit * 1e6 / 8, args.round_trip_ms / 1e3, args.loss, is_over)
    if group.first_failures:
        sys.exit("error: a site has failed.")
    first, rates = (json.loads((args.folder / f"rates-{index}").read_text()) for index in range(2))
    rates["socket, both ways"] = (rates["socket, both ways"] + first["socket, both ways"]) / 2
    for ours, plain in ("exchanges", "socket, both ways"), ("join", "socket, one way"):
        ratio = rates[ours] / rates[plain]
        print(f"{ours}: {8e-6 * rates[ours]:.1f} Mbit/s; {plain}: {8e-6 * rates[plain]:.1f}; ratio {ratio:.2f}")


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=float, default=13, help="of parameters")
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--round-trip-ms", type=float, default=150)
    parser.add_argument("--loss", type=float, default=0.0, help="share of packets, each way")
    parser.add_argument("--congestion", default="bbr", help="TCP's control, for islands and socket alike")
    parser.add_argument("--mtu", type=int, default=1500, help="bytes; the relay needs larger packets for fast links")
    parser.add_argument("--step", type=float, default=0.5, help="seconds")
    parser.add_argument("--seconds", type=float, default=25, help="that are measured, after a warm-up")
    parser.add_argument("--site", type=int, help=argparse.SUPPRESS)
    parser.set_defaults(folder=pathlib.Path(hosts.FOLDER))
    args = parser.parse_args(argv)
    if args.site is not None:
        site.main(args, args.site)
        return
    try:
        hosts.enter()
    except hosts.Missing as error:
        sys.exit(f"error: {error}")
    measure(args)


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    main()
