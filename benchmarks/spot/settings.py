"""What all programs of this benchmark must agree on. It needs neither JAX nor PyTorch."""

import dataclasses
import json
import pathlib

HOSTS = 4
PORT = 7000
SLOW_HOST = HOSTS - 1
EVERY = 20  # steps between two outer steps
WARMUP, WEIGHT_DECAY, B2 = 0.05, 0.1, 0.99


@dataclasses.dataclass(frozen=True)
class Settings:
    """One arm in one kind of weather. Its folder has `settings.json`, and each host's steps, bytes and log."""

    arm: str
    weather: str  # "calm", "kills", or "storm": kills, and one host at half speed
    steps: int  # of all hosts together, each with `rows`
    rows: int
    pace: float
    kill_every: int
    learning_rate: float
    seed: int
    peer: str

    @property
    def batch_size(self) -> int:
        return HOSTS * self.rows

    def pace_of(self, host: int) -> float:
        return self.pace * (2 if self.weather == "storm" and host == SLOW_HOST else 1)

    def kills_of(self, host: int) -> list[int]:
        """The global sample counts at which a host is killed. They take turns, and the founder is first."""
        steps = range(self.kill_every, self.steps, self.kill_every) if self.weather != "calm" else []
        return [step * self.batch_size for step in steps[host::HOSTS]]

    def save(self, folder: pathlib.Path) -> None:
        (folder / "settings.json").write_text(json.dumps(dataclasses.asdict(self)))

    @classmethod
    def load(cls, folder: pathlib.Path) -> "Settings":
        return cls(**json.loads((folder / "settings.json").read_text()))
