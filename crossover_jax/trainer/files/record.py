"""The typed form of a checkpoint's JSON metadata. Only `parse_record` knows that JSON."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from crossover_jax.trainer.configs.section import Anchor
from crossover_jax.trainer.files.paths import RunPath

T = TypeVar("T", "ModelFacts", "Record")


class Best(NamedTuple):
    """The checkpoint whose model has the highest score."""

    step: int
    score: float


class Hosts(NamedTuple):
    """The random names that tie a checkpoint to its folders, in a run whose hosts share none."""

    run: str
    start: str  # tells apart two saves of one step
    folders: Sequence[str]  # one for each process


class ModelFacts(NamedTuple):
    """What a reader must know of the model without the run's data or code. `checkpoints/facts.py` writes it."""

    is_known: bool = True  # False if the record has none of these
    is_params: bool = False  # whether the algorithm's model is the stored parameters
    is_shared_weights: bool = False  # whether evaluations at this step took DiLoCo's slow weights
    has_own_export: bool = False
    starts_from_files: bool = False
    scales_pixels: bool = True  # whether images of over 8 bits were scaled to their range of values
    language: Mapping[str, Any] | None = None
    # Of the parameters. A kind alone says only whether Muon updates one: "matrix", or else "head".
    roles: Mapping[str, Any] = {}


class Project(NamedTuple):
    """Where a run was started. `checkpoints/project.py` finds its files by this."""

    directory: str | None = None  # to which the config's paths are relative
    workdir: str | None = None  # the run's own folder at that time; None in a bucket, or if it is not known
    digests: Mapping[str, str] = {}  # of a sample of the files at each relative path


class Record(NamedTuple):
    """A checkpoint's metadata. That of an export has only the fields up to `fingerprint`."""

    config: dict[str, Any]  # of the program that wrote it, by dotted keys
    run_config: dict[str, Any]  # of the whole run
    data: str  # the digests of frozen weights, training data and evaluation data, separated by commas
    step: int = 0
    provenance: Mapping[str, Any] = {}
    fingerprint: Mapping[str, Any] | None = None  # of a user's task
    given_values: Mapping[str, Any] | None = None  # what the user had set; None if that is not known
    project: Project = Project()
    location: RunPath | None = None  # the run's folder from which this was read; it is not stored
    model: ModelFacts = ModelFacts()
    written_by: str | None = None  # in words, if a loop other than that of `train` wrote it
    extras: Mapping[str, Any] = {}  # the entries that only that loop knows
    num_workers: int = 1
    examples: int = 0
    rollbacks: int = 0
    num_steps: int | None = None  # of the whole run; None if that is not known
    anchor: Anchor | None = None
    best: Best | None = None
    log: dict[str, Any] | None = None  # the training metrics since the last logged step
    history: Mapping[str, Any] | None = None
    evaluation_due: bool = False
    format: int = 0
    leaves: Mapping[str, Any] = {}  # by name: shape and dtype as "array", and checksums as "sums"
    workers: Sequence[Sequence[int]] = ()  # the checksums of each
    single_replica: bool = False
    hosts: Hosts | None = None  # None: one folder has all workers
    stored_once: Sequence[str] = ()
    omitted: Sequence[str] = ()
    unbounded: Sequence[str] = ()  # the leaves of the model's state that were infinite from the start

    @property
    def has_state(self) -> bool:
        """Whether the checkpoint stores any arrays, and not only its record."""
        return len(self.omitted) < len(self.leaves)

    @property
    def has_only_mean(self) -> bool:
        """Whether no model but the averaged one can be read from this folder."""
        return self.single_replica or self.hosts is not None

    def for_export(self) -> dict[str, Any]:
        """Return the JSON that an export keeps of how it was trained."""
        config = self.config | ({"given": self.run_config} if self.written_by else {}) | {"data": self.data}
        return {"config": config, "step": self.step, "provenance": self.provenance, "fingerprint": self.fingerprint}


def parse_record(metadata: Mapping[str, Any]) -> Record:
    """Convert the metadata of a checkpoint or an export. Stored metadata must have been migrated."""
    config = dict(metadata.get("config", {}))
    data, given = config.pop("data", ""), config.pop("given", None)
    return _take_fields(
        Record,
        metadata,
        config=config,
        run_config=given or config,
        data=data,
        project=Project(**metadata.get("project", {})),
        location=None,
        model=_take_fields(ModelFacts, metadata.get("model", {"is_known": False})),
        extras={name: metadata[name] for name in metadata.keys() - Record._fields if "written_by" in metadata},
        anchor=metadata.get("anchor") and Anchor(*metadata["anchor"]),
        best=metadata.get("best") and Best(*metadata["best"]),
        hosts=metadata.get("hosts") and Hosts(*metadata["hosts"]),
    )


def _take_fields(kind: type[T], entries: Mapping[str, Any], **converted: Any) -> T:
    return kind(**{name: entries[name] for name in kind._fields if name in entries} | converted)
