"""Lists the specifications of known GPUs, and parses topologies such as "h100:4x8"."""

import re
from typing import NamedTuple

GIB = 2**30


class Gpu(NamedTuple):
    """A card's data sheet."""

    device_kind: str  # as the driver and JAX call it
    compute_capability: tuple[int, int]
    memory_gib: float  # what CUDA can allocate: less than the nominal size, by the driver's share and error correction
    teraflops: int  # for dense 16-bit matmuls with float32 accumulation
    multiprocessors: int
    clock_ghz: float
    gigabytes_per_second: int  # memory bandwidth
    l2_cache_mib: int

    @property
    def memory_bytes(self) -> int:
        return int(self.memory_gib * GIB)


GPUS = {
    "t4": Gpu("Tesla T4", (7, 5), 14.5, 65, 40, 1.59, 320, 4),
    "l4": Gpu("NVIDIA L4", (8, 9), 21.9, 121, 58, 2.04, 300, 48),
    "a10g": Gpu("NVIDIA A10G", (8, 6), 21.9, 70, 80, 1.71, 600, 6),
    "rtx4090": Gpu("NVIDIA GeForce RTX 4090", (8, 9), 23.5, 165, 128, 2.52, 1008, 72),
    "l40s": Gpu("NVIDIA L40S", (8, 9), 44.3, 362, 142, 2.52, 864, 96),
    "a100-40gb": Gpu("NVIDIA A100-SXM4-40GB", (8, 0), 39.3, 312, 108, 1.41, 1555, 40),
    "a100": Gpu("NVIDIA A100-SXM4-80GB", (8, 0), 79.1, 312, 108, 1.41, 2039, 40),
    "h100": Gpu("NVIDIA H100 80GB HBM3", (9, 0), 79.1, 989, 132, 1.98, 3350, 50),
    "h200": Gpu("NVIDIA H200", (9, 0), 139.7, 989, 132, 1.98, 4800, 50),
}


class GpuTopology(NamedTuple):
    card: str  # a key of `GPUS`
    num_hosts: int
    gpus_per_host: int

    def __str__(self) -> str:
        return f"{self.card}:{self.num_hosts}x{self.gpus_per_host}"


def parse_topology(text: str) -> GpuTopology:
    """Read CARD:HOSTSxGPUS, CARD:GPUS for one host, or CARD for one GPU. Raises `ValueError`.

    >>> [str(parse_topology(text)) for text in ("h100:4x8", "A100-80GB:8", "t4")]
    ['h100:4x8', 'a100:1x8', 't4:1x1']
    """
    card, colon, counts = text.strip().lower().partition(":")
    card = {"a100-80gb": "a100", "h100-80gb": "h100"}.get(card, card)
    if card not in GPUS:
        raise ValueError(
            f"--topology must name one of the GPUs {', '.join(GPUS)}, or a TPU as in v5e:2x4, got {text!r}: take the "
            "card whose memory is nearest below yours."
        )
    match = re.fullmatch(r"(?:([1-9][0-9]*)x)?([1-9][0-9]*)", counts if colon else "1")
    if match is None:
        raise ValueError(f"--topology must be {card}:HOSTSxGPUS, as in {card}:4x8 for 4 hosts of 8, got {text!r}.")
    return GpuTopology(card, int(match[1] or 1), int(match[2]))


def find_card(device_kind: str) -> str | None:
    """Return the key in `GPUS` for a JAX device kind, or None if it is unknown."""
    return next((card for card, gpu in GPUS.items() if gpu.device_kind == device_kind), None)
