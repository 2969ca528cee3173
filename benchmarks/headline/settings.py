"""What all arms have in common, and where the benchmark keeps its files. PyTorch's interpreter imports this too."""

import dataclasses
import json
import pathlib
from typing import Any

HOSTS = 4
RANK = 16
BETAS = (0.9, 0.99)
WARMUP = 0.1  # of all steps
CLIP_NORM = 1.0
EVALUATIONS = 4  # as the trainer's config `finetune` makes in an epoch
PORT = 7000
FILE = "settings.json"


@dataclasses.dataclass(frozen=True)
class Settings:
    """The flags that decide the results. A workdir belongs to one choice of them, and to one seed."""

    workdir: pathlib.Path
    seed: int
    model: str
    texts: list[str]
    steps: int
    sequence: int
    learning_rate: float
    rate: str
    round_trip: float
    held_out_rows: int
    power_rank: int

    @property
    def adapter(self) -> pathlib.Path:
        """The adapter that all arms begin with, as peft stores it."""
        return self.workdir / "adapter"

    def rows(self, host: int | None = None) -> pathlib.Path:
        """The arrays of a batch, `[steps, hosts, sequence]`, or one host's."""
        return self.workdir / "data" / ("rows.npz" if host is None else f"rows{host}.npz")

    def held_out(self, host: int | None = None) -> pathlib.Path:
        """The same of held-out rows."""
        return self.workdir / "data" / ("held_out.npz" if host is None else f"held_out{host}.npz")

    @property
    def schedule(self) -> pathlib.Path:
        """The learning rate of each step."""
        return self.workdir / "schedule.npy"

    @property
    def keys(self) -> pathlib.Path:
        return self.workdir / "keys"

    @property
    def is_prepared(self) -> bool:
        return self.schedule.exists()  # which is written last

    def config_keys(self) -> dict[str, Any]:
        """The keys that change the trainer's config `finetune`."""
        return {
            "model.name": str(self.adapter),
            "model.options.dtype": "float32",
            "lora.rank": RANK,
            "seed": self.seed,
            "num_workers": HOSTS,
            "batch_size": HOSTS,
            "micro_batches": 1,
            "steps": self.steps,
            "dataset.sequence": self.sequence,
            "schedule.learning_rate": self.learning_rate,
            "schedule.warmup": WARMUP,
            "clip_norm": CLIP_NORM,
            "adamw.b1": BETAS[0],
            "adamw.b2": BETAS[1],
            "eval_batch_size": HOSTS,
            "eval_workers": False,  # so that a host scores as many rows in every arm
        }

    def save(self) -> None:
        """Raises `ValueError` if the workdir was prepared for other settings."""
        fields = dataclasses.asdict(self)
        del fields["workdir"]
        path = self.workdir / FILE
        if self.is_prepared:
            for name, value in json.loads(path.read_text()).items():
                if fields[name] != value:
                    raise ValueError(
                        f"`--{name}` must be {value}, as for the arms in {self.workdir}, got {fields[name]}: name "
                        "another --workdir."
                    )
        path.write_text(json.dumps(fields, indent=1))


def load(workdir: pathlib.Path) -> Settings:
    return Settings(workdir, **json.loads((workdir / FILE).read_text()))
