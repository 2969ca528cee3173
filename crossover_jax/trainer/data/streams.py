"""Training data that are read in their own order: endless pipelines, and streams that can only be iterated.

A pass is one iteration over a stream. A stream that ends is opened again for the next pass.
"""

import copy
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from crossover_jax.trainer import processes
from crossover_jax.trainer.data.examples import NUM_HASHED, Examples, Preprocess
from crossover_jax.trainer.data.split import Draw

PyTree = Any
NAME = "train_data"


class Passes(NamedTuple):
    """The functions that open a stream, at the start of an epoch or at a given example."""

    open: Callable[[int], Iterable]  # takes the number of a pass, and returns its examples
    # Takes an example's index, and returns the rest of a pass. It is set only if all passes are identical.
    seek: Callable[[int], Iterable] | None = None


class Ordered(Examples):
    """A `Split` that is not shuffled. `len` is the nominal epoch size, and the digest hashes the first examples."""

    def __init__(self, source: Any, preprocess: Preprocess | None, epoch_size: int):
        super().__init__(source, NAME, preprocess)
        self._epoch_size = epoch_size

    def __len__(self) -> int:
        return self._epoch_size

    @property
    def digest(self) -> str:
        return f"{NAME}:stream:{self._sample_digest}"

    def _indices_to_hash(self) -> list[int]:
        return list(range(min(NUM_HASHED, len(self._source))))


class Stream(Ordered):
    """A `Split` over an iterable that is repeated when it ends. Its first examples are cached for checks."""

    def __init__(self, passes: Passes, preprocess: Preprocess | None, epoch_size: int):
        super().__init__(_copy_first_examples(passes.open(0)), preprocess, epoch_size)
        self._passes = passes
        self.detect_randomness()
        if not self._has_same_examples(passes.open(0), start=0):
            raise ValueError(
                f"`{NAME}` must give the same examples each time it is iterated, so that hosts agree and a run can "
                "resume, got others the second time: seed its shuffling, and augment with the `rng` of `preprocess`."
            )
        middle = len(self._source) // 2
        if passes.seek is not None and not self._has_same_examples(passes.seek(middle), start=middle):
            raise ValueError(
                f"`{NAME}(start)` must go on with example `start` of `{NAME}(0)`, got other examples for {middle}: "
                "without that argument, the trainer skips examples by itself."
            )

    def read(self, places: np.ndarray, draw: Draw | None) -> PyTree:
        """Read from the stream's cached first examples, for checks. Training uses `reader`."""
        return super().read(places % len(self._source), draw)

    def reader(self) -> Callable[[np.ndarray, Draw | None], PyTree]:
        """Return a stateful function, for one thread, that reads batches at rising positions of the stream."""
        examples: Iterator[Any] | None = None
        next_position = 0

        def example_at(position: int) -> Any:
            nonlocal examples, next_position
            if examples is None or position < next_position:
                examples = self._examples_from(position)
                next_position = position
            example = next(itertools.islice(examples, position - next_position, None))
            next_position = position + 1
            return example

        return lambda positions, draw: self.stack(map(example_at, positions.tolist()), positions, draw)

    def _read_example(self, place: int) -> Any:
        return copy.deepcopy(self._source[place])  # `preprocess` may change it

    def _has_same_examples(self, examples: Iterable, start: int) -> bool:
        """Return whether `examples` match the cached first examples from index `start` on."""
        places = self._indices_to_hash()[start:]
        expected = self._hash_examples(map(self._read_example, places), places)
        return self._hash_examples(examples, places) == expected

    def _examples_from(self, position: int) -> Iterator[Any]:
        """Yield the repeated stream from `position` on, by seeking if possible and else by skipping."""
        if self._passes.seek is not None:
            for example in self._passes.seek(position):  # empty if the position lies in a later pass
                # The seek succeeded, so nothing is skipped in the following passes.
                position = 0
                yield example
        if position > NUM_HASHED:
            processes.say(f"skipping the first {position:,} examples of the stream")
        yield from itertools.islice(self._repeat_forever(), position, None)

    def _repeat_forever(self) -> Iterator[Any]:
        for number in itertools.count():
            num_examples = 0
            for example in self._passes.open(number):
                num_examples += 1
                yield example
            if not num_examples:
                raise ValueError(f"`{NAME}` must begin again when it is iterated again, got no example.")
            if number == 0:
                processes.say(f"note: `{NAME}` ends after {num_examples:,} examples, and is then repeated")


def _copy_first_examples(examples: Iterable) -> list[Any]:
    head = [
        copy.deepcopy(example) for example in itertools.islice(examples, NUM_HASHED)
    ]  # a stream may reuse its arrays
    if not head:
        raise ValueError(f"`{NAME}` must hold at least one example, got none.")
    return head
