"""Runs a reader in a process with little memory and processor time. The processes share one import of the trainer."""

import concurrent.futures
import multiprocessing
import os
import pathlib
import re
import resource

from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.documents import formats
from crossover_jax.finetuning.data.images import decoding, packed
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.finetuning.huggingface import tokenizer
from tests.finetuning.documents import reading

SECONDS = 20
CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload([__name__])


def run(function, *arguments, megabytes=768):
    """Call a function in a process that may allocate only `megabytes` more, and pass on its result or error."""
    with concurrent.futures.ProcessPoolExecutor(1, CONTEXT, _cap, (megabytes, dict(os.environ))) as process:
        return process.submit(function, *arguments).result()


def _cap(megabytes, environment):
    os.environ.update(environment, ARROW_DEFAULT_MEMORY_POOL="system")  # its own reserves a gigabyte
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])  # each thread's stack counts
    used = int(re.search(r"VmData:\s*(\d+)", pathlib.Path("/proc/self/status").read_text())[1]) * 1024
    for kind, limit in (
        (resource.RLIMIT_DATA, used + megabytes * 2**20),
        (resource.RLIMIT_CPU, SECONDS),
        (resource.RLIMIT_CORE, 0),
    ):
        resource.setrlimit(kind, (limit, limit))


def texts(path, model=None):
    return reading.texts(reading.load_whole_file(path, using=tokenizer.load(model) if model else reading.BYTES))


def cell_sizes(path):
    return [len(row["text"]) for _, row in formats.table_rows(path, path.name, is_header=bool)]


def image_cell_sizes(path):
    return [len(row["text"]) for row in packed.ArrowFile(Folder("", path.parent), path.name).rows(["text"])]


def classes(folder):
    return images.load(folder, held_out=0.5).classes


def colours(path, pixel_range):
    with open(path, "rb") as file:
        return decoding.decode(file, channels=3, min_side=1, pixel_range=pixel_range).getcolors()
