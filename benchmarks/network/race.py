"""Real training on hosts with limited links: how long our library and others take to reach a level of accuracy.

    sudo python -m benchmarks.network.race --form short --out benchmarks/network/results   # resumes where it ended
    python -m benchmarks.network.race --form short --out benchmarks/network/results --table

Our contenders are in `contenders/in_jax.py`, others in `contenders/in_torch.py`, with `pip install -e '.[peers]'`. All
have the same model, data, batches, schedule and seeds. On a machine with few cores, a run on N limited hosts takes
hours, so a time is a product:

    steps     to the level, without limited links: ours simulated in one process, others on hosts. The learning
              rate is the task's best with seed 0 (fewest steps on held-out examples); then come other seeds.
              Held-out examples are easier than test examples, so their level is higher
    seconds   of a step, on hosts with limited links. `wait` is a timed wait in each step, in place of a gradient;
              in PyTorch, a third is in the forward pass and the rest is spread over the layers of the backward pass
    whole     some runs end to end, to check the product
    islands   runs of islands end to end, with one slow host: a product cannot give their time. The learning
              rate is that of a like exchange on a mesh. DDP's steps are timed with the same slow host

Each kind has a CSV, such as race_steps.csv. Evaluations are not timed. `--table` also has what `plan` predicts.
On a virtual machine, a timing with more than 5 % of steal time counts only if there is no quiet one: see `--again`.
"""

import argparse
import contextlib
import itertools
import json
import math
import os
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent import futures

import jax
import numpy as np

from benchmarks.network import hosts
from benchmarks.network.contenders import host, in_jax, tasks
from benchmarks.network.contenders.tasks import Task, is_peer, period_of
from benchmarks.network.race_results import (
    BASES,
    CLOSE_SEEDS,
    CLOSE_TURNS,
    COLUMNS,
    FIRST_SEED,
    FORMS,
    ON_A_MESH,
    Form,
    Results,
    best_of,
    is_reached,
    predict,
    without_warmup,
)
from crossover_jax.calibration import bits_per_second
from crossover_jax.trainer.files import csv_rows

ENV = {"JAX_PLATFORMS": "cpu", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0", "PYTHONWARNINGS": "ignore"}
# XLA takes a step's temporaries as one block. By default glibc gives a large block back to the kernel after each step,
# which must then clear its pages again. Peers get the same settings.
ALLOCATOR = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(1 << 34),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--form", choices=FORMS, default="short")
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of the CSVs; existing rows are kept")
    parser.add_argument("--data_dir", default="data", help="where Fashion-MNIST is, or will be")
    parser.add_argument("--folder", type=pathlib.Path, default=pathlib.Path("runs/race"), help="tasks' files")
    parser.add_argument("--only", choices=COLUMNS, help="measure only this kind")
    parser.add_argument("--tasks", help="only these, separated by commas")
    parser.add_argument("--contenders", help="only these, separated by commas")
    parser.add_argument("--links", help="only these, separated by commas")
    parser.add_argument("--waits", help="only these, separated by commas")
    parser.add_argument("--seeds", type=int, help="so many seeds for every contender, in `steps` and `islands`")
    parser.add_argument("--again", action="store_true", help="repeat the timings that had too much steal time")
    parser.add_argument("--table", action="store_true", help="print existing results instead of measuring")
    args = parser.parse_args(argv)
    jax.config.update("jax_platforms", "cpu")
    form = FORMS[args.form]
    for name, kind in (("tasks", str), ("contenders", str), ("links", str), ("waits", float)):
        if text := getattr(args, name):
            form = form._replace(**{name: tuple(map(kind, text.split(",")))})
    form = form._replace(of_text=() if args.contenders else form.of_text)
    form = form._replace(seeds=args.seeds, close={}) if args.seeds else form
    race = Race(form, args.out, args.folder, args.again)
    if args.table:
        print(race.as_text())
        return
    try:
        for name in form.tasks:
            tasks.prepare(args.folder, name, args.data_dir)
        share_cores()
        hosts.enter()
        measure = {
            "steps": race.measure_steps,
            "seconds": race.measure_seconds,
            "whole": race.measure_whole,
            "islands": race.measure_islands,
        }
        for name in form.tasks:
            for kind in [args.only] if args.only else measure:
                measure[kind](name)
    except (hosts.Missing, RuntimeError, ValueError) as error:
        sys.exit(f"error: {error}")


def share_cores() -> None:
    """Set the allocator and the scheduler of all processes that this one starts, for many hosts on few cores."""
    os.environ.update(ALLOCATOR)
    # By default a thread that a message wakes may interrupt the running one. That slows down contenders with many
    # small messages, such as PowerSGD.
    if sys.platform == "linux":  # elsewhere `hosts.enter` says what is missing
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


class Race(Results):
    """The measurements of a form."""

    def __init__(self, form: Form, out: pathlib.Path, folder: pathlib.Path, again: bool = False):
        super().__init__(form, out)
        self.finished = self.quiet_rows if again else self.rows
        self.folder, self.seeds = folder, range(FIRST_SEED, FIRST_SEED + form.seeds)
        out.mkdir(parents=True, exist_ok=True)

    def add(self, kind: str, **values: object) -> None:
        row = {"hosts": self.form.hosts, **values}
        print(kind, *row.values(), flush=True)
        csv_rows.append(self.out / f"race_{kind}.csv", [row], COLUMNS[kind])

    def run(self, link: str | None, tcp: Mapping | None = None, env: Mapping | None = None, **job) -> list[dict]:
        """What each host reports of a job; `tcp` and `env` are as in `hosts.run`."""
        job = {"hosts": self.form.hosts, "folder": str(self.folder), "changed": self.form.changed or {}, **job}
        program = [sys.executable, "-m", "benchmarks.network.contenders.host"]
        commands = [[*program, json.dumps(job), "--host", str(i)] for i in range(self.form.hosts)]
        # Not the 64 kB of other benchmarks: at 5 Mbit/s they would let a whole step's messages pass in no time.
        burst = int(hosts.BURST_S * bits_per_second(link) / 8) if link else hosts.BURST
        outputs = hosts.run(commands, rate=link, burst=burst, tcp=tcp, env={**ENV, **(env or {})}, timeout=3600)
        return [json.loads(text.splitlines()[-1]) for text in outputs]

    def evaluate(self, name: str, part: str) -> Callable[[np.ndarray], float]:
        """A function that scores a model's vector on one part of a task's examples."""
        return in_jax.make_evaluate(self.task(name), tasks.read(self.folder, name, part))

    @contextlib.contextmanager
    def trained(
        self, name: str, link: str | None, runs: Sequence[tuple[int, float]], evaluations: int, **job: object
    ) -> Iterator[tuple[list[dict], np.ndarray]]:
        """What each host reports of runs, and their models, `[runs, evaluations, hosts, parameters]`."""
        with tempfile.TemporaryDirectory(dir=hosts.FOLDER) as folder:
            path = pathlib.Path(folder, "models.npy")
            shape = (len(runs), evaluations, self.form.hosts, tasks.num_params(self.task(name)))
            np.lib.format.open_memmap(path, "w+", np.float32, shape).flush()
            outputs = self.run(link, task=name, runs=runs, models=str(path), **job)
            yield outputs, np.load(path, mmap_mode="r")

    # Steps to the level

    def measure_steps(self, name: str) -> None:
        task = self.task(name)
        for contender in dict.fromkeys(map(self.as_trained, self.contenders(name))):
            if self.form.tunes:
                self._tune(name, contender, list(task.rates))
            more = CLOSE_SEEDS if contender in self.form.close.get(name, ()) else 0
            seeds = range(FIRST_SEED, FIRST_SEED + max(more, self.form.seeds))
            final = [(seed, self.best_rate(name, contender)) for seed in seeds]
            self._train(name, contender, "test", final)

    def _tune(self, name: str, contender: str, rates: list[float]) -> None:
        """Try learning rates; as long as the best one is at an end of the grid, also the next one beyond it."""
        self._train(name, contender, "validation", [(0, rate) for rate in rates])
        while len(rates) > 1:
            rows = self.rows("steps", task=name, contender=contender, part="validation")  # also of earlier starts
            rates, best = sorted(float(row["learning_rate"]) for row in rows), self.best_rate(name, contender)
            if best not in (rates[0], rates[-1]):
                return
            self._train(name, contender, "validation", [(0, best / 2 if best == rates[0] else 2 * best)])

    def _train(self, name: str, contender: str, part: str, runs: list[tuple[int, float]]) -> None:
        task, same = self.task(name), {"task": name, "contender": contender, "part": part}
        runs = [run for run in runs if not self.rows("steps", **same, seed=run[0], learning_rate=run[1])]
        if not runs:
            return
        evaluate = self.evaluate(name, part)
        if part == "validation":
            task = task._replace(level=task.held_out_level)
        for (seed, rate), models in zip(runs, self._models(name, contender, runs), strict=True):
            scores, is_there = [], False
            for model in models:  # a simulation continues when the next model is asked for
                scores.append(evaluate(model))
                if is_there := is_reached(scores[-1], task):
                    break
            steps = len(scores) * task.every if is_there else ""
            best = best_of(scores, task)
            values = {"learning_rate": rate, "seed": seed, "steps": steps, "best": f"{best:.4f}"}
            self.add("steps", **same, **values)

    def _models(self, name: str, contender: str, runs: list[tuple[int, float]]) -> Iterator[Iterable[np.ndarray]]:
        """The averaged models of each run's evaluations; a run continues when the next model is asked for."""
        return (self._on_hosts if is_peer(contender) else self._simulated)(name, contender, runs)

    def _on_hosts(self, name: str, contender: str, runs: list[tuple[int, float]]) -> Iterator[Iterator[np.ndarray]]:
        task, n = self.task(name), self.form.hosts
        evaluations = task.steps // task.every
        with tempfile.TemporaryDirectory(dir=hosts.FOLDER) as folder, futures.ThreadPoolExecutor(1) as pool:
            paths = {file: f"{folder}/{file}.npy" for file in ("models", "progress")}
            shape = (len(runs), evaluations, n)
            models = np.lib.format.open_memmap(paths["models"], "w+", np.float32, (*shape, tasks.num_params(task)))
            progress = np.lib.format.open_memmap(paths["progress"], "w+", np.int8, (*shape[:2], n + 1))
            job = {"kind": "train", "task": name, "contender": contender, "steps": task.steps, "wait": 0.0}
            ended = pool.submit(self.run, None, runs=runs, **job, **paths)

            def averages(run: int) -> Iterator[np.ndarray]:
                for evaluation in range(evaluations):
                    while not progress[run, evaluation, :n].all():
                        if ended.done():
                            ended.result()  # raises what ended the hosts
                        time.sleep(0.01)
                    yield models[run, evaluation].mean(0)
                    progress[run, evaluation, n] = host.GO_ON

            try:
                for run in range(len(runs)):
                    yield averages(run)
                    progress[run, :, n][progress[run, :, n] == 0] = host.ENOUGH
                ended.result()
            finally:
                progress[..., n] = host.ENOUGH

    def _simulated(self, name: str, contender: str, runs: list[tuple[int, float]]) -> Iterator[Iterator[np.ndarray]]:
        task, n = self.task(name), self.form.hosts
        examples = tasks.read(self.folder, name, "train")
        made = in_jax.Contender(contender, task, n, n)

        def averages(seed: int, rate: float) -> Iterator[np.ndarray]:
            made.begin(seed, rate)
            for t in range(task.steps):
                made.step(t, tasks.batch_of(examples, task, seed, t, range(n), n))
                if (t + 1) % task.every == 0:
                    yield made.vectors().mean(0)

        return (averages(*run) for run in runs)

    # Seconds of a step

    def measure_seconds(self, name: str) -> None:
        timed = [c for c in self.contenders(name) if c not in self.form.untimed]
        waits = self.form.waits[:1] if name == "text" else self.form.waits
        close = [c for c in timed if c in self.form.close.get(name, ())]
        for wait, link, of_peers in itertools.product(waits, self.form.links, (False, True)):
            turns = [timed, *[close] * (CLOSE_TURNS - 1)] if wait == waits[0] else [timed]
            sides = ([c for c in turn if is_peer(c) == of_peers] for turn in turns)
            self._time(name, link, [side for side in sides if side], wait)

    def _time(self, name: str, link: str, turns: list[list[str]], wait: float, slowness: float = 1.0) -> None:
        """One job for the missing rows of all turns. A first phase of DDP is not timed."""
        same, missing = {"task": name, "link": link, "wait": wait, "slowness": slowness}, []
        for i, turn in enumerate(turns):
            base, *names = BASES[is_peer(turn[0])], *map(without_warmup, turn)
            due = [c for c in (base, *names) if len(self.finished("seconds", contender=c, **same)) <= i]
            if due:  # the machine's speed drifts, so the step without an exchange is always timed beside them
                missing += dict.fromkeys([base, *due])
        if not missing:
            return
        counts = [self.count(self.task(name), c, link, wait * slowness) for c in missing]
        job = {"kind": "time", "task": name, "contenders": missing, "waits": [wait]}
        job |= {"periods": [(period_of(c), count) for c, count in zip(missing, counts, strict=True)]}
        outputs = self.run(link, **job, slow_host=0, slowness=slowness)
        for i, contender in enumerate(missing):
            seconds = max(host["seconds"][i][0] for host in outputs)
            frames = statistics.mean(host["frames"][i][0] for host in outputs)
            values = {"contender": contender, "count": counts[i], "step_s": f"{seconds:.5f}"}
            self.add("seconds", **same, **values, frame_bytes=round(frames), steal=f"{outputs[0]['steal'][i][0]:.3f}")

    def count(self, task: Task, contender: str, link: str, wait: float) -> int:
        """Steps to time, in whole periods: ten seconds' worth, at least eight if half a minute allows, at most 96."""
        each, every = predict(contender, task, self.form.hosts, link, wait), period_of(contender)
        return every * math.ceil(min(96, max(10 / each, min(8, 30 / each))) / every)

    # Runs end to end

    def measure_whole(self, name: str) -> None:
        """Run to the step at which the run without limited links reached the level, with its seed and learning rate."""
        task = self.task(name)
        for contender, link, wait in self.form.whole if name == "images" else ():
            same = {"task": name, "contender": contender, "link": link, "wait": wait}
            found = self.tested(name, contender, seed=FIRST_SEED)
            if self.finished("whole", **same) or not found or not found[0]["steps"]:
                continue
            steps, rate = int(found[0]["steps"]), float(found[0]["learning_rate"])
            job = {"kind": "train", "contender": contender, "steps": steps, "wait": wait}
            job |= {"warmup": max(2, period_of(contender))}
            with self.trained(name, link, [(FIRST_SEED, rate)], steps // task.every, **job) as (outputs, models):
                score = self.evaluate(name, "test")(models[0, -1].mean(0))
            seconds = max(host["seconds"][0][-1] for host in outputs)
            values = {"learning_rate": rate, "seed": FIRST_SEED, "steps": steps, "seconds": f"{seconds:.2f}"}
            self.add("whole", **same, **values, score=f"{score:.4f}", steal=f"{outputs[0]['steal'][0]:.3f}")

    # Islands

    def measure_islands(self, name: str) -> None:
        """Run to the level, or to the end of the schedule. The clock counts the steps of all hosts together."""
        task = self.task(name)
        slowness = self.form.slowness
        for contender, link, wait in self.form.islands if name == "images" else ():
            if "ddp" in self.form.contenders:
                self._time(name, link, [["ddp"]], wait, slowness)
            for seed in self.seeds:
                same = {"task": name, "contender": contender, "link": link, "wait": wait, "seed": seed}
                same |= {"slowness": slowness}
                if self.rows("islands", **same):
                    continue
                rate = self.best_rate(name, ON_A_MESH[contender])
                job = {"kind": "islands", "contender": contender, "wait": wait, "slow_host": 0, "slowness": slowness}
                with self.trained(name, link, [(seed, rate)], task.steps // task.every, **job) as (outputs, models):
                    evaluate = self.evaluate(name, "test")
                    scores = [evaluate(evaluation.mean(0)) for evaluation in models[0]]
                at = next((i for i, score in enumerate(scores) if is_reached(score, task)), None)
                seconds = "" if at is None else f"{max(host['seconds'][0][at] for host in outputs):.2f}"
                values = {"learning_rate": rate, "steps": "" if at is None else (at + 1) * task.every}
                self.add("islands", **same, **values, seconds=seconds, best=f"{best_of(scores, task):.4f}")


if __name__ == "__main__":
    main(sys.argv[1:])
