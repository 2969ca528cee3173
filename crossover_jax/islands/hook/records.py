"""The files that an island adds to its trainer's checkpoints: the run's step counts, and DiLoCo's outer state.

The outer state is the global ("slow") parameters and their momentum. A life is one start of the island's process.
"""

import contextlib
import functools
import json
import math
import pathlib
import re
import zipfile
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from crossover_jax._base.leaves import PyTree, drop_static_leaves, travels, widened
from crossover_jax.islands.outer.saved import OuterState

# Outer states are kept for three checkpoints: the new one, one that is still being written, and the last complete one.
NUM_KEPT_STATES = 3
FIELDS = ("slow", "momentum")
Box = tuple[tuple[int, int], ...]  # start and stop along each axis
Shards = dict[Box, Callable[[], np.ndarray]]  # for each saved shard of a leaf, a function that loads it


class Records:
    """The folder `island-NAME` among a trainer's checkpoints, which all hosts of the island see.

    `STEP.json` has a few lines for each checkpoint. `STEP.LIFE.HOST.npz` has one host's shards of the outer state.
    Raises `ValueError` if another island has its checkpoints in the same place.
    """

    def __init__(self, checkpoints: Any, name: str):
        if isinstance(checkpoints, str | pathlib.Path) and re.match("[a-z][a-z0-9]+:/", str(checkpoints)):
            raise ValueError(
                f"`checkpoints` must be a path of this machine, got {str(checkpoints)!r}: mount the bucket, or pass an "
                "`epath.Path` of etils."
            )
        self._root = pathlib.Path(checkpoints).expanduser() if isinstance(checkpoints, str) else checkpoints
        self._folder = self._root / f"island-{name}"
        self._kept: list[str] = []  # STEP.LIFE of the newest outer states
        self._claim()

    def _claim(self) -> None:
        """Mark the checkpoint folder as this island's. Raises `ValueError` if another island uses it."""
        for other in self._root.glob("island-*"):
            if other.name != self._folder.name and (other / "owner").exists():
                raise ValueError(
                    f"each island must have its own folder of checkpoints, got {self._root}, which has {other.name}: "
                    "end the trainer's path with `member.name`."
                )
        if jax.process_index() == 0 and not (self._folder / "owner").exists():
            self._folder.mkdir(parents=True, exist_ok=True)
            (self._folder / "owner").write_text("")

    def write(self, step: int, record: dict[str, Any], outer_state: OuterState | None) -> None:
        """Save a step's JSON `record`, which has the island's `life`, and the outer state. All hosts must call this."""
        self._claim()  # check again: two islands that start together may both pass the first check
        stem = f"{step}.{record['life']}"
        if outer_state is not None:
            with (self._folder / f"{stem}.{jax.process_index()}.npz").open("wb") as file:
                np.savez(file, **dict(_own_shards(outer_state)))
        if jax.process_index() != 0:
            return
        new = self._folder / "new"
        new.write_text(json.dumps(record | {"step": step, "outer": outer_state and outer_state.record}))
        new.replace(self._folder / f"{step}.json")
        self._kept = [*(kept for kept in self._kept if kept != stem), stem][-NUM_KEPT_STATES:]
        for path in self._folder.glob("*.npz"):
            if path.name.rsplit(".", 2)[0] not in self._kept:
                path.unlink()

    def read(self, step: int) -> dict[str, Any]:
        """Load the record of this step, or else the latest earlier one, or {}.

        A record is missing if the process was killed between the trainer's save and this island's.
        """
        steps = [int(path.stem) for path in self._folder.glob("*.json") if path.stem.isdigit()]
        if not (earlier := [saved for saved in steps if saved <= step]):
            return {}
        record = json.loads((self._folder / f"{max(earlier)}.json").read_text())
        self._kept = [f"{record['step']}.{record['life']}"]
        return record if record["step"] == step else record | {"outer": None, "mean_of": None}

    def outer_state(self, record: dict[str, Any], params: PyTree) -> OuterState | None:
        """Load a record's DiLoCo state, for parameters in any sharding; None if it is incomplete."""
        if not record.get("outer"):
            return None
        likes, tree = jax.tree.flatten(
            jax.tree.map(lambda leaf: leaf if travels(leaf) else None, drop_static_leaves(params))
        )
        shards: dict[str, list[Shards]] = {field: [{} for _ in likes] for field in FIELDS}
        with contextlib.ExitStack() as files:
            for path in self._folder.glob(f"{record['step']}.{record['life']}.*.npz"):
                arrays = _load_npz_or_empty(files.enter_context(path.open("rb")))
                for key in arrays:
                    field, number, box = json.loads(key)
                    shards[field][number][tuple(map(tuple, box))] = functools.partial(arrays.__getitem__, key)
            if any(list(map(_count_elements, shards[field])) != [like.size for like in likes] for field in FIELDS):
                return None
            slow, momentum = (tree.unflatten(map(_assemble_leaf, shards[field], likes)) for field in FIELDS)
        return OuterState(slow, momentum, record["outer"])


def _load_npz_or_empty(file: Any) -> Any:
    try:
        return np.load(file)
    except (zipfile.BadZipFile, EOFError):  # its host was killed while it wrote
        return {}


def _own_shards(outer_state: OuterState) -> Iterator[tuple[str, Any]]:
    """Yield the outer state's shards that this host saves, without replicas, keyed by field, leaf and bounds."""
    for field in FIELDS:
        for number, leaf in enumerate(jax.tree.leaves(getattr(outer_state, field))):
            if isinstance(leaf, jax.Array):
                shards = [(shard.index, shard.data) for shard in leaf.addressable_shards if shard.replica_id == 0]
            else:
                shards = [((), leaf)] if jax.process_index() == 0 else []
            for index, values in shards:
                yield json.dumps([field, number, _index_to_bounds(index, leaf.shape)]), values


def _index_to_bounds(index: Any, shape: tuple[int, ...]) -> Box:
    """Convert a shard's index into a start and a stop for each axis."""
    slices = index or [slice(None)] * len(shape)
    return tuple(part.indices(length)[:2] for part, length in zip(slices, shape, strict=True))


def _count_elements(shards: Shards) -> int:
    return sum(math.prod(stop - start for start, stop in box) for box in shards)


def _assemble_leaf(shards: Shards, like: Any) -> Any:
    """Build a leaf from its saved shards, shard by shard: a host may lack the room for a whole model."""

    def values_at(index: Any) -> np.ndarray:
        wanted = _index_to_bounds(index, like.shape)
        values = np.empty([stop - start for start, stop in wanted], widened(like.dtype))
        for box, read in shards.items():
            common = [(max(a[0], b[0]), min(a[1], b[1])) for a, b in zip(box, wanted, strict=True)]
            if all(start < stop for start, stop in common):
                values[_relative_slices(wanted, common)] = read()[_relative_slices(box, common)]
        return values

    if len(shards) > 1 and isinstance(like, jax.Array):
        return jax.make_array_from_callback(like.shape, like.sharding, values_at)
    return values_at(())


def _relative_slices(box: Box, part: list[tuple[int, int]]) -> tuple[slice, ...]:
    """Return the slices that select the region `part` from an array that covers `box`."""
    return tuple(slice(start - origin, stop - origin) for (origin, _), (start, stop) in zip(box, part, strict=True))
