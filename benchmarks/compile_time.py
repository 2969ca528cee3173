"""The processor time that compiling takes: of a step with and without gossip, and of an exchange on very many chips.

    python -m benchmarks.compile_time                   # for TPUs: needs libtpu, and no TPU
    python -m benchmarks.compile_time --platform cpu    # the step alone, for four virtual devices

The aims, for TPUs: gossip makes compiling a step at most 1.3 times as slow, and the exchange of ResNet-50 compiles for
16,384 chips within 20 s. Times are the shortest of `--repeats`.
"""

import argparse
import importlib.util
import time

import jax
import ml_collections
from jax.experimental import topologies

from crossover_jax.trainer.configs import fashion_mnist, imagenet
from crossover_jax.trainer.preflight import preflight

WORKERS = 4


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--platform", choices=["tpu", "cpu"], default="tpu", help="what to compile for")
    parser.add_argument("--repeats", type=int, default=2, help="compilations of each program")
    args = parser.parse_args()
    if args.repeats < 1:
        parser.error(f"--repeats must be at least 1, got {args.repeats}.")
    if args.platform == "cpu":
        jax.config.update("jax_num_cpu_devices", WORKERS)
        compare_steps(jax.devices("cpu"), args.repeats)
        return
    if importlib.util.find_spec("libtpu") is None:
        parser.error("compiling for TPUs needs libtpu: pip install -e '.[preflight]', or pass --platform cpu.")
    compare_steps(tpu_chips("v5e:2x4", num_slices=WORKERS), args.repeats)
    time_exchanges(tpu_chips("v5e:16x16", num_slices=64), args.repeats)


def tpu_chips(topology: str, num_slices: int) -> list[jax.Device]:
    return list(topologies.get_topology_desc(topology, "tpu", num_slices=num_slices).devices)


def compare_steps(devices: list[jax.Device], repeats: int) -> None:
    seconds = {}
    for algorithm in ("alone", "crossover"):
        config = fashion_mnist.get_config()
        config.update(algorithm=algorithm, num_workers=WORKERS, batch_size=1024, eval_batch_size=1024)
        seconds[algorithm] = compile_seconds(config, devices, repeats, exchange_only=False)
        print(f"step of ResNet-8 on {len(devices)} devices, {algorithm}: {seconds[algorithm]:.1f} s")
    print(f"with gossip: {seconds['crossover'] / seconds['alone']:.2f} times as long")


def time_exchanges(devices: list[jax.Device], repeats: int) -> None:
    for num_workers in (64, len(devices)):  # a slice each, and a chip each
        config = imagenet.get_config()
        config.update(num_workers=num_workers, batch_size=131072, eval_batch_size=16384)
        seconds = compile_seconds(config, devices, repeats, exchange_only=True)
        print(f"exchange of ResNet-50 on {len(devices)} chips, {num_workers} workers: {seconds:.1f} s")


def compile_seconds(
    config: ml_collections.ConfigDict, devices: list[jax.Device], repeats: int, *, exchange_only: bool
) -> float:
    taken = []
    for _ in range(repeats):
        jax.clear_caches()
        began = time.process_time()
        preflight(config, devices, exchange_only=exchange_only)
        taken.append(time.process_time() - began)
    return min(taken)


if __name__ == "__main__":
    main()
