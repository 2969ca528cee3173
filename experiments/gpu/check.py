"""Runs the user's commands on one GPU, compares their results with a CPU's or an unbroken run's, and prints a table.

    make gpu-check
    python -m experiments.gpu.check --rehearse text    # one check, on CPUs and shorter

It needs no network once `crossover-jax prepare fashion_mnist` has run. The exit code is 1 if a check fails.
"""

import argparse
import csv
import json
import os
import pathlib
import re
import sys
import sysconfig
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

from benchmarks.tables import markdown_table
from crossover_jax.trainer.launch.job import free_port
from experiments.gpu.jobs import CROSSOVER_JAX, ON_CPU, PYTHON, ROOT, Command, Failed, Job, find_gpu
from experiments.gpu.llama import Llama, write_pretrained

STEPS = 60
TEXT = ["--config=lm", f"--steps={STEPS}", "--batch_size=48", "--config.eval_batch_size=192"]
TEXT += ["--config.dataset.eval_split=validation[:4%]", "--config.checkpoint.every=10"]
# TF32, bfloat16 and the order of sums make a GPU's run drift from a CPU's.
LOSS_TOLERANCE, ACCURACY_TOLERANCE = 0.02, 0.01
# Tests on which low precision would show first. Their oracle is a plain optax loop.
PRECISION_TESTS = {
    "pruned weights": ["test_fine_fits.py::test_pruned_weights_stay_zero"],
    "fine fits": ["test_fine_fits.py::test_it_fits_as_closely_as_the_plain_loop"],
    "small gradients": ["test_hidden_faults.py::test_adam_learns_from_small_gradients_in_int8_as_in_the_plain_loop"],
    "rare rows and unlike scales": [
        f"test_shared_moment.py::test_the_final_model_is_as_good_as_the_plain_loop_s[8-{problem}]"
        for problem in ("recommender", "scales of elements")
    ],
}


class Setup(NamedTuple):
    job: Job
    data_dir: pathlib.Path
    is_rehearsal: bool

    def run(self, name: str, *words: str, variables: Mapping[str, str] = {}) -> str:
        """Run a command of `crossover-jax`."""
        return self.job.run(name, Command([*CROSSOVER_JAX, *words], variables))

    def read_last_row(self, workdir: str) -> dict[str, Any]:
        return json.loads((self.job.folder / workdir / "metrics.jsonl").read_text().splitlines()[-1])

    def read_record(self, workdir: str) -> dict[str, Any]:
        return json.loads((self.job.folder / workdir / f"checkpoints/{STEPS}/record/metadata").read_text())


def on_one_card(
    words: Sequence[str], count: int, flags: tuple[str, str], variables: Mapping[str, str] = {}
) -> list[Command]:
    """Return the commands of `count` joined processes. `flags` name their number and index."""
    if count == 1:
        return [Command([*CROSSOVER_JAX, *words], variables)]
    address = f"localhost:{free_port()}"
    loopback = {"JAX_COORDINATOR_BIND_ADDRESS": address, "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
    card = {"CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]}
    return [
        Command(
            [*CROSSOVER_JAX, *words, f"--coordinator={address}", f"{flags[0]}={count}", f"{flags[1]}={index}"],
            # NCCL refuses two ranks on one card, unless it takes them for two hosts.
            {**variables, **loopback, **card, "NCCL_HOSTID": f"host{index}"},
        )
        for index in range(count)
    ]


def compare(name: str, seen: float, expected: float, tolerance: float) -> str:
    """Describe a result beside the CPU's. Raises `Failed` if they are more than `tolerance` apart."""
    text = f"{name} {seen:.4f}, on a CPU {expected:.4f}"
    if not abs(seen - expected) <= tolerance:
        raise Failed(text)
    return text


def compare_losses(setup: Setup, workdir: str) -> str:
    seen, expected = (setup.read_last_row(each)["eval/mean/loss"] for each in (workdir, "cpu"))
    return compare("loss", seen, expected, LOSS_TOLERANCE * expected)


def check_doctor(setup: Setup, processes: int) -> str:
    # Processes on one card take turns, so their times mean nothing, and large messages would only be slow.
    words = ["doctor", "--out=doctor.json", *["--megabytes=0.25"] * (processes > 1)]
    setup.job.run("doctor", *on_one_card(words, processes, ("--processes", "--process")))
    checks = json.loads((setup.job.folder / "doctor.json").read_text())["checks"]
    return f"none of its {len(checks)} checks fails"


def check_readme(setup: Setup) -> str:
    program = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[0]
    seen, expected = (
        float(re.findall(r"loss ([\d.]+)", setup.job.run(name, Command([*PYTHON, "-c", program], variables)))[0])
        for name, variables in (("gpu", {}), ("cpu", ON_CPU))
    )
    return compare("loss", seen, expected, 0.005)


def check_images(setup: Setup) -> str:
    """Train what `make train` does, and score its export on a CPU."""
    shorter = ["--steps=2", "--config.dataset.eval_split=test[:256]"] * setup.is_rehearsal
    setup.run("train", "train", "--workdir=run", f"--data_dir={setup.data_dir}", *shorter)
    setup.run("export", "export", "run", "model", *["--examples=256"] * setup.is_rehearsal)
    seen, on_cpu = (
        float(re.findall(r"^accuracy +([\d.]+)", setup.run(name, "eval", "model", variables=variables), re.M)[0])
        for name, variables in (("eval", {}), ("eval_on_cpu", ON_CPU))
    )
    found = [compare("the export scores", seen, on_cpu, ACCURACY_TOLERANCE / 5)]
    if not setup.is_rehearsal:
        with (ROOT / "experiments/results/default_run.csv").open() as file:
            stored = float(next(csv.DictReader(file))["accuracy"])
        found.insert(
            0, compare("accuracy", setup.read_last_row("run")["eval/mean/accuracy"], stored, ACCURACY_TOLERANCE)
        )
    return "; ".join(found)


def check_lora(setup: Setup) -> str:
    """Fine-tune a small Llama with random weights on Python's sources, and let it continue a prompt."""
    write_pretrained(
        setup.job.folder / "base", Llama(layers=2, width=128, hidden=256, heads=2, key_heads=1, tokens=320)
    )
    text = f"{sysconfig.get_path('stdlib')}/email/*.py"
    flags = ["--model=./base", f"--data={text}", "--lora=8", "--lr=0.01", "--batch_size=8", "--steps=30"]
    flags += ["--config.dataset.sequence=128"]
    setup.run("train", "train", *flags, "--workdir=run")
    setup.run("train_on_cpu", "train", *flags, "--workdir=cpu", variables=ON_CPU)
    setup.run("export", "export", "run", "model")
    words = ["generate", "model", "--prompt=import ", "--raw", "--temperature=0", "--max_new_tokens=12"]
    words += ["--repetition_penalty=2"]  # or the text is all spaces
    setup.run("generate", *words)
    exact = {"JAX_DEFAULT_MATMUL_PRECISION": "highest"}  # otherwise rounding may decide between two tokens
    seen = setup.run("generate_exactly", *words, "--dtype=float32", variables=exact)
    expected = setup.run("generate_on_cpu", *words, variables=ON_CPU)
    if seen != expected:
        raise Failed(f"generates {seen!r}, on a CPU {expected!r}")
    return f"{compare_losses(setup, 'run')}; generates the CPU's text"


def check_text(setup: Setup, processes: int, workers: int, flags: Sequence[str] = ()) -> str:
    """Train by the default gossip, and again with a kill and a resume. A CPU simulates the same workers."""
    words = ["train", *TEXT, f"--num_workers={workers}", *flags]
    simulated = ["--algorithm=crossover_overlap"]  # the default between processes
    words += simulated if processes == 1 else [f"--config.inner.fsdp={processes // workers}"]
    variables = {
        "XLA_FLAGS": f"{os.environ.get('XLA_FLAGS', '')} --xla_gpu_deterministic_ops=true",
        "JAX_COMPILATION_CACHE_DIR": str(setup.job.folder / "compiled"),  # as the launch files do
    }

    def train(name: str, workdir: str, kill_when: Callable[[], bool] = lambda: False) -> str:
        commands = on_one_card(
            [*words, f"--workdir={workdir}"], processes, ("--num_processes", "--process_id"), variables
        )
        return setup.job.run(name, *commands, kill_when=kill_when)

    def find_last_checkpoint() -> int:
        paths = (setup.job.folder / "killed/checkpoints").glob("*")
        return max((int(path.name) for path in paths if path.name.isdecimal()), default=0)

    on_cpu = ["train", *TEXT, f"--num_workers={workers}", *flags, *simulated, "--workdir=cpu"]
    with ThreadPoolExecutor(1) as pool:
        reference = pool.submit(setup.run, "train_on_cpu", *on_cpu, variables=ON_CPU)
        train("train", "whole")
        train("kill", "killed", kill_when=lambda: find_last_checkpoint() >= 20)
        if (step := find_last_checkpoint()) == STEPS:
            raise Failed("the run has ended before the kill")
        train("resume", "killed")
        reference.result()
    whole, resumed = setup.read_record("whole"), setup.read_record("killed")
    if (whole["config"]["algorithm"], whole["config"]["overlap"]) != ("crossover_overlap", True):
        raise Failed("the trainer has not chosen overlapped gossip")
    if whole["leaves"] != resumed["leaves"]:
        raise Failed(f"resumed from step {step}, it ends with other checksums than the unbroken run")
    return f"{compare_losses(setup, 'whole')}; resumes bitwise from step {step}"


def check_precision(setup: Setup, tests: Sequence[str]) -> str:
    variables = {"JAX_PLATFORMS": "cpu" if setup.is_rehearsal else "cuda,cpu", "JAX_DISABLE_MOST_OPTIMIZATIONS": "0"}
    words = [*PYTHON, "-m", "pytest", "-q", "-p", "no:cacheprovider", *(f"{ROOT}/tests/algorithms/{x}" for x in tests)]
    passed = re.findall(r"(\d+) passed", setup.job.run("pytest", Command(words, variables)))[0]
    return f"{passed} cases end as the plain loop does"


# The longest come first. Workers of several GPUs send one all-to-all on a stream of its own, from three workers on.
CHECKS: dict[str, Callable[[Setup], str]] = {
    "text in 6 processes with FSDP": partial(check_text, processes=6, workers=3, flags=["--config.mean_rank=2"]),
    "text in 4 processes": partial(check_text, processes=4, workers=4),
    "text in 2 processes": partial(check_text, processes=2, workers=2),
    "doctor in 4 processes": partial(check_doctor, processes=4),
    "doctor in 2 processes": partial(check_doctor, processes=2),
    "images": check_images,
    "LoRA": check_lora,
    "text": partial(check_text, processes=1, workers=8),
    "doctor": partial(check_doctor, processes=1),
    **{name: partial(check_precision, tests=tests) for name, tests in PRECISION_TESTS.items()},
    "README": check_readme,
}


def run_check(name: str, args: argparse.Namespace) -> list[str]:
    """Run one check, and return its row of the table."""
    began = time.monotonic()
    setup = Setup(Job(args.out / name.replace(" ", "_"), args.seconds), args.data_dir.absolute(), args.rehearse)
    try:
        result, seen = "ok", CHECKS[name](setup)
    except Failed as error:
        result, seen = "FAILED", str(error)
    print(f"{name}: {result}", file=sys.stderr)
    return [name, result, seen, f"{time.monotonic() - began:.0f}"]


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checks", nargs="*", metavar="CHECK", help=f"default: all of {', '.join(CHECKS)}")
    parser.add_argument("--rehearse", action="store_true", help="run on CPUs, which says nothing about a GPU")
    parser.add_argument("--out", type=pathlib.Path, default=time.strftime("runs/gpu-check-%Y%m%d-%H%M%S"))
    parser.add_argument("--data_dir", type=pathlib.Path, default="data", help="has Fashion-MNIST")
    parser.add_argument("--seconds", type=float, default=540, help="the time limit of each check")
    parser.add_argument("--jobs", type=int, default=max(1, (os.cpu_count() or 1) // 2), help="checks at a time")
    args = parser.parse_args(argv)
    if unknown := [name for name in args.checks if name not in CHECKS]:
        parser.error(f"CHECK must be one of {', '.join(map(repr, CHECKS))}, got {unknown[0]!r}.")
    if any(args.out.glob("*")):
        parser.error(f"--out must be new or empty, or the checks would resume its runs, got {args.out}.")
    if args.rehearse:
        os.environ.update(ON_CPU)
    title = "A rehearsal on CPUs: nothing ran on a GPU" if args.rehearse else find_gpu(Job(args.out, args.seconds))
    began = time.monotonic()
    with ThreadPoolExecutor(args.jobs) as pool:
        rows = list(pool.map(partial(run_check, args=args), args.checks or CHECKS))
    table = markdown_table(["check", "result", "seen", "seconds"], rows)
    print(f"{title}, in {time.monotonic() - began:.0f} s. The logs are in {args.out}.\n\n{table}")
    return int(any(result != "ok" for _, result, *_ in rows))


if __name__ == "__main__":
    sys.exit(main())
