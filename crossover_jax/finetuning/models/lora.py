"""Describes LoRA adapters: their rank, their scale and the projections that have them."""

import dataclasses

LINEAR = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")


@dataclasses.dataclass(frozen=True)
class Lora:
    rank: int
    alpha: float
    targets: tuple[str, ...]  # in the order of `LINEAR`

    @property
    def scale(self) -> float:
        return self.alpha / self.rank
