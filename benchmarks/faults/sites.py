"""A storm between sites: a large model, no roster, one island behind NAT, and a run that comes to its end."""

import hashlib
import json
import math
import pathlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from benchmarks.faults import faults
from benchmarks.faults.control import RECEIVING, SAVING, SENDING
from benchmarks.faults.faults import Event, Planned
from benchmarks.faults.fleet import Fleet
from benchmarks.faults.links import Links
from benchmarks.faults.measures import Track, calm
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.model import read_model
from crossover_jax.trainer.files.workdir import METRICS

FOUNDER = "a"
BEHIND_NAT = "b"
FEWEST_ISLANDS = 3  # one that listens must be left when the founder is gone
EACH = 32  # examples per step of an island
SHARE = 0.75  # of the others' exchanges per step, which the island behind NAT must reach
WIDE_PERCEPTRON = (  # 10.2 million parameters
    "--config.model.name=mlp",
    "--config.model.options={'hidden': (2816, 2816)}",
    "--config.schedule.learning_rate=0.01",
    "--config.crossover.wire=int8",
    "--config.dataset.eval_split=test[:1000]",
)
# A link that is only impaired is left out: islands judge a link by 64 exchanges, more than it has during such a fault.
SCHEDULE = (
    Planned(faults.KILLED, RECEIVING, BEHIND_NAT),
    Planned(faults.STOPPED, SENDING),
    Planned(faults.GONE, victim=FOUNDER),
    Planned(faults.LATE),
    Planned(faults.KILLED, SAVING, BEHIND_NAT),  # its command names only the founder
    Planned(faults.EMPTY),
    Planned(faults.DOWN, victim=BEHIND_NAT),
    Planned(faults.PARTITION),
    Planned(faults.ALL_BUT_ONE),
    Planned(faults.SLOW, victim="c"),
)


class Finding(NamedTuple):
    """A line of the report, and whether it is as it must be."""

    text: str
    holds: bool


class Sites(Fleet):
    """Islands that find each other by `--join`.

    An island with a checkpoint restarts with the same command, even if the peer that it names is gone. One without
    names the first island that runs and listens. The founder has `--found` only in its first life.
    """

    def __init__(
        self, folder: pathlib.Path, flags: Sequence[str], environment: Mapping[str, str], *, islands: int, links: Links
    ):
        super().__init__(folder, flags, environment, islands=islands, inside=links.inside, address=links.address)
        self.through: dict[str, str] = {}  # the peer that each island's command names

    def flags_of(self, name: str) -> list[str]:
        left_out = ("--roster=", "--bind=") if name == BEHIND_NAT else ("--roster=",)
        flags = [flag for flag in super().flags_of(name) if not flag.startswith(left_out)]
        if not self.lives:
            return [*flags, "--found"]
        if name not in self.through or not checkpoints.steps(self.folder / name):
            listening = [other for other in self.alive() if other not in (name, BEHIND_NAT)]
            self.through[name] = next(iter(listening), FOUNDER)
        return [*flags, f"--join={self.address(self.through[name])}"]


def roster(links: Links, names: Sequence[str]) -> str:
    """Where an observer asks for the members: any island that listens."""
    return "join:" + ",".join(links.address(name) for name in names if name != BEHIND_NAT)


def share_behind_nat(events: Sequence[Event], tracks: Mapping[str, Track], ready: float) -> Finding:
    """Compare exchanges per step in calm times, before any island was slowed down."""
    until = min((event.at for event in events if event.fault == faults.SLOW), default=math.inf)

    def count(moments: np.ndarray) -> int:
        return int(np.sum(calm(moments, events, tracks, ready) & (moments < until)))

    others = [own for name, own in tracks.items() if name != BEHIND_NAT]
    behind = count(tracks[BEHIND_NAT].exchanges) / max(count(tracks[BEHIND_NAT].ends), 1)
    listening = sum(count(own.exchanges) for own in others) / max(sum(count(own.ends) for own in others), 1)
    return Finding(
        f"exchanges per calm step: {behind:.2f} of {BEHIND_NAT} behind NAT, {listening:.2f} of those that listen",
        behind >= SHARE * listening > 0,
    )


def outlived(event: Event, tracks: Mapping[str, Track]) -> Finding:
    """Whether all that are left have exchanged since an island went for good."""
    left = {name: own for name, own in tracks.items() if own.lives[-1].ended is None}
    counts = {name: int(np.sum(own.exchanges > event.at)) for name, own in left.items()}
    listed = ", ".join(f"{name} {count}" for name, count in counts.items())
    return Finding(f"exchanges since {event.victims[0]} is gone: {listed}", min(counts.values(), default=0) > 0)


def one_model(folder: pathlib.Path, codes: Mapping[str, int | None]) -> Finding:
    """Whether the islands have ended by themselves, with the mean of all of them in each last checkpoint."""
    if set(codes.values()) != {0}:
        return Finding(f"the run has not ended well: {_listed(codes)}", False)
    digests = {}
    means_of = {}
    size = 0
    for name in codes:
        workdir = folder / name
        leaves = jax.tree.leaves(read_model(workdir)[2].params)
        size = sum(leaf.size for leaf in leaves)
        digests[name] = hashlib.sha256(b"".join(leaf.tobytes() for leaf in leaves)).hexdigest()[:8]
        means_of[name] = checkpoints.read_metadata(workdir, max(checkpoints.steps(workdir)))["mean_of"]
    if len(set(digests.values())) > 1 or any(names != sorted(codes) for names in means_of.values()):
        return Finding(f"the models at the end: {_listed(digests)}; they are the means of: {_listed(means_of)}", False)
    row = json.loads((folder / min(codes) / METRICS).read_text().splitlines()[-1])
    return Finding(
        f"{', '.join(codes)} end with one model, their mean: {size:,} parameters, "
        f"loss {row['eval/mean/loss']:.4f}, accuracy {row['eval/mean/accuracy']:.4f}",
        True,
    )


def _listed(of_islands: Mapping[str, Any]) -> str:
    return ", ".join(f"{name} {value}" for name, value in of_islands.items())
