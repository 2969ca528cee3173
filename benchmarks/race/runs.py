"""The races, their arms, and what describes one run."""

import json
import pathlib
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

BATCH_SIZE = 32  # sequences of 64 bytes, of all hosts together
UNTIMED_STEPS = 5  # in which JAX compiles, PyTorch forms its buckets, and PowerSGD sends whole gradients
FAST, SLOW = 50, 12.5  # each link stands for so many Gbit/s in the README's 8B workload


class Arm(NamedTuple):
    label: str
    program: str  # the module that its hosts run
    learning_rate: float
    options: dict[str, Any]  # keys of our config, or arguments of the peer
    steps: tuple[int, int] = (200, 400)  # of its two runs, between whose final losses the target lies
    by_link: dict[float, dict[str, Any]] | None = None  # other values of these fields, if its loss depends on the link


class Race(NamedTuple):
    num_hosts: int
    width: int
    links: tuple[float, ...]
    seeds: tuple[int, ...]
    arms: dict[str, Arm]


# Naming a key of AdamW keeps --link from replacing that optimizer, which its rivals have, by Muon.
AUTO = {"link": "auto", "adamw.b2": 0.99}
AUTO_BY_LINK = {FAST: {}, SLOW: {}}  # it chooses anew on each
MUON = {"optimizer": "muon", "muon.weight_decay": 0.3}  # the trainer's own decay for runs so short
PERIOD_BY_LINK = {
    FAST: {"options": {"period": 8}, "steps": (300, 600)},
    SLOW: {"options": {"period": 32}, "steps": (400, 800)},
}
ARMS = {
    "default": Arm("Crossover-SGD", "in_jax", 0.016, {}),
    "auto": Arm("our --link=auto", "in_jax", 0.016, AUTO, by_link=AUTO_BY_LINK),
    "int8": Arm("our AllReduce, int8", "in_jax", 0.016, {"algorithm": "allreduce", "allreduce.wire": "int8"}),
    "allreduce": Arm(
        "our AllReduce, bfloat16", "in_jax", 0.016, {"algorithm": "allreduce", "allreduce.wire": "bfloat16"}
    ),
    "ddp": Arm("DDP, float16", "in_torch", 0.016, {"bucket_mb": 0.15}),
    "powersgd": Arm("DDP, PowerSGD", "in_torch", 0.008, {"bucket_mb": 25, "rank": 8}),
    "decent": Arm("Decent-DP", "in_torch", 0.016, {"bucket_mb": 25}),
    "local_sgd": Arm("PyTorch's local SGD", "in_torch", 0.016, {}, by_link=PERIOD_BY_LINK),
}
MUON_PERIOD_BY_LINK = {FAST: {"options": {"period": 8}}, SLOW: {"options": {"period": 16}}}


def with_muon(arm: Arm, learning_rate: float, steps: tuple[int, int] = (150, 300), **fields: Any) -> Arm:
    options = {key: value for key, value in arm.options.items() if not key.startswith("adamw.")}
    options |= MUON if arm.program == "in_jax" else {}
    return arm._replace(label=f"{arm.label}, Muon", learning_rate=learning_rate, options=options, steps=steps, **fields)


ARMS |= {
    "default_muon": with_muon(ARMS["default"], 0.032),
    "auto_muon": with_muon(ARMS["auto"], 0.032),
    "int8_muon": with_muon(ARMS["int8"], 0.032),
    "ddp_muon": with_muon(ARMS["ddp"], 0.032),
    "powersgd_muon": with_muon(ARMS["powersgd"], 0.032, (200, 400)),
    "decent_muon": with_muon(ARMS["decent"], 0.064),
    "local_sgd_muon": with_muon(ARMS["local_sgd"], 0.032, by_link=MUON_PERIOD_BY_LINK),
}
# Short runs without a limit, of which only the step time counts.
CONTROLS = {
    "alone": Arm("no exchange, JAX", "in_jax", 0.016, {"algorithm": "alone"}),
    "alone_torch": Arm("no exchange, PyTorch", "in_torch", 0.016, {}),
}
WIDE_ARMS = {name: ARMS[name]._replace(learning_rate=0.004, steps=(100, 200)) for name in ("default", "auto", "int8")}
RACES = {
    "short": Race(4, 64, (FAST, SLOW), (1,), {name: ARMS[name] for name in ("default", "int8")}),
    "peers": Race(4, 64, (FAST, SLOW), (1, 2), ARMS),
    "many": Race(16, 256, (SLOW,), (1,), WIDE_ARMS),
}


class Run(NamedTuple):
    arm: str
    seed: int
    steps: int
    learning_rate: float
    options: dict[str, Any]
    num_hosts: int = 4
    width: int = 64

    @property
    def method(self) -> str:
        return self.arm.removesuffix("_muon")

    @property
    def has_muon(self) -> bool:
        return self.arm != self.method


class Result(NamedTuple):
    algorithm: str  # that ran
    step_seconds: float
    loss: float  # of the workers' average on held-out text, after the last step


def step_seconds(ends: Sequence[float]) -> float:
    """Return the mean duration of the timed steps, given the times at which all steps ended."""
    return (ends[-1] - ends[UNTIMED_STEPS - 1]) / (len(ends) - UNTIMED_STEPS)


def host_main(join: Callable[[int, int], None], train: Callable[[Run, int, pathlib.Path], Result]) -> None:
    """Train as the host that the arguments `RUN HOST FOLDER` describe, and print the result as the last line."""
    run, host, folder = Run(*json.loads(sys.argv[1])), int(sys.argv[2]), pathlib.Path(sys.argv[3])
    join(host, run.num_hosts)
    print(json.dumps(train(run, host, folder)), flush=True)
