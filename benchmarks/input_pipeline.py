"""Speed and memory of the input pipeline, on made-up JPEGs of ImageNet's usual size and on made-up text.

    python benchmarks/input_pipeline.py

It needs Linux, two idle cores and 4 GB of disk. The plain loop opens, crops and resizes the same JPEGs with Pillow, and
has them in memory. The pipeline also shuffles, reads records from disk, draws crops, mirrors and stacks batches.
Each measurement runs in a process of its own. Speeds are medians of rounds in which the contenders take turns.
"""

import argparse
import concurrent.futures
import contextlib
import io
import itertools
import multiprocessing
import os
import pathlib
import re
import statistics
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterable
from typing import Any
from unittest import mock

import numpy as np
from PIL import Image

from crossover_jax.trainer import data
from crossover_jax.trainer.data import augment, builders, raw, speed

BATCH = 256
DIFFERENT_IMAGES = 50
PER_SHARD = 1250  # as in ImageNet
CLASS = "n01440764"


def write_tar(file: Any, members: Iterable[tuple[str, bytes]]) -> None:
    with tarfile.open(fileobj=file, mode="w") as tar:
        for name, content in members:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))


def prepare_images(folder: pathlib.Path, jpegs: list[bytes], num_images: int) -> pathlib.Path:
    """An `imagenet2012` of one class, prepared from archives as the real one is."""
    folder.mkdir()
    shards = max(1, num_images // PER_SHARD)
    of_class = io.BytesIO()
    write_tar(of_class, ((f"{CLASS}_{i}.JPEG", jpegs[i % len(jpegs)]) for i in range(num_images)))
    with open(folder / "ILSVRC2012_img_train.tar", "wb") as file:
        write_tar(file, [(f"{CLASS}.tar", of_class.getvalue())])
    with open(folder / "ILSVRC2012_img_val.tar", "wb") as file:
        write_tar(file, ((f"{i}.JPEG", jpegs[0]) for i in range(shards)))
    with mock.patch.object(raw, "imagenet_validation_labels", return_value=[CLASS] * shards):
        builders.prepare("imagenet2012", data_dir=folder, manual_dir=folder, num_shards=shards)
    return folder


def write_text(path: pathlib.Path, megabytes: int) -> pathlib.Path:
    path.write_bytes(np.random.default_rng(0).integers(32, 127, megabytes * 10**6, np.uint8).data)
    return path


def rates(work: Callable[[], object], num_images: int) -> tuple[float, float]:
    """Images per second, and per second of processor time."""
    wall = time.perf_counter()
    processor = time.process_time()
    work()
    return num_images / (time.perf_counter() - wall), num_images / (time.process_time() - processor)


def plain_loop(jpegs: list[bytes], num_images: int) -> tuple[float, float]:
    rng = np.random.default_rng(0)
    boxes = [augment._random_box(rng, 500, 375) for _ in range(num_images)]

    def work() -> None:
        for encoded, box in zip(itertools.cycle(jpegs), boxes):
            image = Image.open(io.BytesIO(encoded)).convert("RGB")
            np.asarray(image.crop(box).resize((224, 224), Image.Resampling.BILINEAR))

    return rates(work, num_images)


def pipeline(dataset: data.Dataset, num_batches: int) -> tuple[float, float]:
    """From the first request to the last batch, on as many threads as the pipeline chooses."""
    with contextlib.closing(data.train_batches(dataset, batch_size=BATCH, num_workers=8, seed=0)) as batches:

        def work() -> None:
            for _ in range(num_batches):
                next(batches)

        return rates(work, num_batches * BATCH)


def speeds(folder: pathlib.Path, jpegs: list[bytes], num_batches: int, rounds: int) -> dict[str, list[float]]:
    """For each contender, the medians of what `rates` returns."""
    cores = sorted(os.sched_getaffinity(0))
    dataset = data.load("imagenet2012", "train", data_dir=folder)
    contenders = {
        "plain Pillow loop, 1 core": (1, lambda: plain_loop(jpegs, num_batches * BATCH)),
        "pipeline, 1 core": (1, lambda: pipeline(dataset, num_batches)),
        "pipeline, 2 cores": (2, lambda: pipeline(dataset, num_batches)),
    }
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in contenders}
    for _ in range(rounds):
        for name, (num_cores, measure) in contenders.items():
            for thread in os.listdir("/proc/self/task"):  # array_record has threads of its own
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread), cores[:num_cores])
            found[name].append(measure())
    return {name: [statistics.median(column) for column in zip(*rows, strict=True)] for name, rows in found.items()}


def peak_megabytes(name: str, data_dir: pathlib.Path, num_batches: int) -> float:
    """The most memory that a process has held after opening a data set as a run does, and reading batches."""
    dataset = data.load(name, "train", data_dir=data_dir)
    assert dataset.digest
    batches = data.train_batches(dataset, batch_size=BATCH, num_workers=8, seed=0, augment=name != "text")
    with contextlib.closing(batches):
        for _ in range(num_batches):
            next(batches)
    found = re.search(r"VmHWM:\s+(\d+)", pathlib.Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) * 1024 / 1e6


def in_new_process(function: Callable[..., Any], *arguments: Any) -> Any:
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def print_speeds(found: dict[str, list[float]]) -> None:
    print(f"\n{'':28}{'images/s':>10}{'per CPU second':>16}")
    for name, (per_second, per_processor_second) in found.items():
        print(f"{name:28}{per_second:10.0f}{per_processor_second:16.0f}")
    plain, one, two = (per_second for per_second, _ in found.values())
    print(f"{'pipeline / plain loop':28}{one / plain:10.2f}")
    print(f"{'2 cores / 1 core':28}{two / one:10.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--images", type=int, default=1250, help="in the smaller data set; the other has ten times")
    parser.add_argument("--megabytes", type=int, default=20, help="of the smaller text; the other has ten times")
    parser.add_argument("--batches", type=int, default=10, help=f"of {BATCH} images, in one round")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this process must have two cores, got one.")
    jpegs = [speed.made_up_jpeg(seed) for seed in range(DIFFERENT_IMAGES)]
    with tempfile.TemporaryDirectory() as scratch:
        root = pathlib.Path(scratch)
        images = {n: prepare_images(root / f"images-{n}", jpegs, n) for n in (args.images, 10 * args.images)}
        texts = {n: write_text(root / f"{n}.txt", n) for n in (args.megabytes, 10 * args.megabytes)}
        os.sync()  # or the disk's writes would take their share of the cores
        print(f"\nJPEGs of 500 x 375 pixels and {statistics.mean(map(len, jpegs)) / 1000:.0f} kB, cropped to 224 x 224")
        print_speeds(in_new_process(speeds, images[10 * args.images], jpegs, args.batches, args.rounds))

        print(f"\n{'':28}{'peak memory, MB':>16}")
        epoch = 10 * args.images // BATCH + 1  # of the larger set, so that all of it is read
        for size, folder in images.items():
            print(f"{f'{size} images':28}{in_new_process(peak_megabytes, 'imagenet2012', folder, epoch):16.0f}")
        for size, path in texts.items():
            print(f"{f'{size} MB of text':28}{in_new_process(peak_megabytes, 'text', path, 200):16.0f}")


if __name__ == "__main__":
    main()
