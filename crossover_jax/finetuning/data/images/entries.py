"""The common form of labelled images, whether they are separate files or stored inside a table."""

import dataclasses
from typing import Any, BinaryIO, NamedTuple, Protocol


class Container(Protocol):
    """Holds images by key: a folder, whose keys are file names, or a table, whose keys are row numbers."""

    def name_of(self, key: Any, /) -> str: ...

    def stamp_of(self, key: Any, /) -> str: ...

    def open(self, key: Any, /) -> BinaryIO: ...


class Entry(NamedTuple):
    """One labelled image, located by its container and its key in that container."""

    container: Container
    key: str | int
    label: str


@dataclasses.dataclass(frozen=True)
class Files:
    """The labelled images of one split. It implements `examples.Source`."""

    name: str
    location: str
    entries: list[Entry]

    @property
    def classes(self) -> list[str]:
        return sorted({entry.label for entry in self.entries})

    def __len__(self) -> int:
        return len(self.entries)

    def name_of(self, index: int) -> str:
        container, key, _ = self.entries[index]
        return container.name_of(key)

    def stamp(self, index: int) -> str:
        """Return a cache key that changes whenever the image or its class does."""
        container, key, label = self.entries[index]
        return f"{container.stamp_of(key)} {label}"

    def open(self, index: int) -> tuple[BinaryIO, str]:
        container, key, label = self.entries[index]
        return container.open(key), label
