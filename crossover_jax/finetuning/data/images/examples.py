"""Decodes every image once before training, so that a bad file cannot crash the run, and holds out images.

The results are cached by stamp: a string that changes whenever an image or its class does.
"""

import collections
import concurrent.futures
import contextlib
import dataclasses
import hashlib
import json
import sys
from collections.abc import Iterator, Sequence
from typing import BinaryIO, Protocol

import numpy as np
import PIL
import tqdm

from crossover_jax.finetuning.data.images.decoding import Unreadable, decode, deep_extent
from crossover_jax.finetuning.data.images.pixel_range import Extent
from crossover_jax.trainer import processes
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.files.outputs import replacing
from crossover_jax.trainer.quoting import one_line

MAX_NAMES = 5  # the most names to list in a message; the log has all of them
CHUNK = 256  # images that are given to the threads at a time, so that Ctrl-C is not kept waiting
CHECK_FORMAT = 4  # part of the key of cached checks: raise it when a check gives another result


class Source(Protocol):
    """Encoded images by number, each with the name of its class."""

    @property
    def name(self) -> str:
        """Return the source's name as the user would write it."""

    @property
    def location(self) -> str:
        """Return a key that distinguishes this source from all others on the host."""

    def __len__(self) -> int: ...

    def name_of(self, index: int) -> str: ...

    def stamp(self, index: int) -> str:
        """Return a cheap cache key that changes whenever the image or its class does."""

    def open(self, index: int) -> tuple[BinaryIO, str]:
        """Return the image's file and its class. Raises `Unreadable`."""


@dataclasses.dataclass(frozen=True)
class Examples:
    """Some images of a source. Their order follows from classes and contents, not from names or the file system."""

    source: Source
    indices: np.ndarray  # in the source
    classes: np.ndarray  # names
    hashes: np.ndarray  # uint64, of the files' bytes
    # The value range of each image with more than 8 bits per channel, by its index in the source.
    extents: dict[int, Extent] = dataclasses.field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.indices)

    def select(self, which: np.ndarray) -> "Examples":
        return Examples(self.source, self.indices[which], self.classes[which], self.hashes[which], self.extents)


def find_readable(source: Source, num_threads: int, account: Account) -> Examples:
    """Return the images of `source` that can be decoded. The others go into the data report.

    Raises `ValueError` if none remains. A readable image is recorded in the cache folder, and is not decoded again
    while its stamp stays the same.
    """
    stamps = [source.stamp(index) for index in range(len(source))]
    with _open_check_cache(source) as checked:
        problems = _check_new(source, stamps, checked, num_threads)
        for outdated in checked.keys() - set(stamps):
            del checked[outdated]
    _report_unreadable(source, problems, account)
    # Each cached result is [class name, content hash, value range or None].
    readable = sorted((*checked[stamp][:2], index) for index, stamp in enumerate(stamps) if index not in problems)
    classes, hashes, indices = zip(*readable, strict=True)
    extents = {index: Extent(*extent) for index in indices if (extent := checked[stamps[index]][2])}
    return Examples(source, np.array(indices), np.array(classes, object), np.array(hashes, np.uint64), extents)


def hold_out(examples: Examples, fraction: float) -> tuple[Examples, Examples]:
    """Split off `fraction` of each class for evaluation, at least one image and never all; return both parts.

    Images are chosen by their hashes, so the choice depends on no seed, and copies of an image stay on one side.
    """
    by_class = collections.defaultdict(set)
    for name, digest in zip(examples.classes, examples.hashes.tolist(), strict=True):
        by_class[name].add(digest)
    held = set()
    for name, hashes in by_class.items():
        count = min(max(1, round(fraction * len(hashes))), len(hashes) - 1)
        held.update((name, digest) for digest in sorted(hashes)[:count])
    if not held:
        raise ValueError(
            f"`--data` must have a class with two different images, so that one can be held out, got "
            f"{examples.source.name} with one in each: add images, or pass --eval_data."
        )
    is_held = np.array([pair in held for pair in zip(examples.classes, examples.hashes.tolist(), strict=True)])
    return examples.select(~is_held), examples.select(is_held)


def join_few(names: Sequence[str], separator: str = ", ") -> str:
    """Join the first few names for a message, and count the rest.

    >>> join_few("abcdefg")
    'a, b, c, d, e and 2 more'
    """
    shown = one_line(separator.join(names[:MAX_NAMES]))
    if len(names) > MAX_NAMES:
        return f"{shown} and {len(names) - MAX_NAMES} more"
    return shown


def _check_new(source: Source, stamps: list[str], notes: dict[str, list], num_threads: int) -> dict[int, str]:
    """Decode the images not yet in `notes`, and add their class, hash and value range. Return errors by index."""
    new = [index for index, stamp in enumerate(stamps) if stamp not in notes]
    problems = {}

    def check(index: int) -> None:
        try:
            file, name = source.open(index)
            with file:
                extent = deep_extent(file)
                if extent is None:
                    decode(file, channels=3, min_side=1)
                file.seek(0)
                content = hashlib.file_digest(file, "sha256").digest()  # pyrefly: ignore  # all files have `readinto`
        except Unreadable as error:
            problems[index] = str(error)
        else:
            notes[stamps[index]] = [name, int.from_bytes(content[:8]), extent]

    interval = 0.1 if sys.stderr.isatty() else 30.0
    bar = tqdm.tqdm(
        desc=f"checking {one_line(source.name)}",
        total=len(new),
        unit=" images",
        delay=2.0,
        mininterval=interval,
        maxinterval=30.0,
        disable=not processes.is_first(),
    )
    with bar, concurrent.futures.ThreadPoolExecutor(num_threads) as pool:
        for start in range(0, len(new), CHUNK):
            for _ in pool.map(check, new[start : start + CHUNK]):
                bar.update()
    return problems


def _report_unreadable(source: Source, problems: dict[int, str], account: Account) -> None:
    sentences = [f"{source.name_of(index)} {problem}" for index, problem in sorted(problems.items())]
    if len(problems) == len(source):
        raise ValueError(f"{source.name} must hold an image that can be read, got none: {join_few(sentences, '; ')}.")
    if problems:
        fate = f"skipped: {join_few(sentences, '; ')}"
        account.doubt("skipped", "image", fate, None, count=len(problems))
        for sentence in sentences[MAX_NAMES:]:
            processes.say(f"skipped: {sentence}", shown=False)


@contextlib.contextmanager
def _open_check_cache(source: Source) -> Iterator[dict[str, list]]:
    """Yield the cached results of earlier image checks by stamp, and save them on exit, also after Ctrl-C.

    Of several processes on a host, one checks and the others wait. Without a cache folder, each run checks anew.
    """
    key = hashlib.sha256(json.dumps([source.location, PIL.__version__, CHECK_FORMAT]).encode()).hexdigest()[:32]
    with contextlib.ExitStack() as stack:
        path = cache.folder() / "images" / f"{key}.json"
        notes = {}
        with contextlib.suppress(OSError, ValueError):  # missing, or damaged
            stack.enter_context(cache.file_lock(path.with_suffix(".lock"), "checks the images"))
            notes = json.loads(path.read_text())
        before = set(notes)
        try:
            yield notes
        finally:
            if notes.keys() != before:
                with contextlib.suppress(OSError), replacing(path) as file:
                    file.write(json.dumps(notes).encode())
