"""Measures from a step's compiled HLO how much compute overlaps with its messages between workers.

`Program` parses the HLO, `Replay` walks through its schedule, and `overlap` summarizes the counts. A message is a
collective between workers, as opposed to one inside a worker, such as FSDP's all-gather. It is in flight from its
"-start" instruction to its "-done". It is dependent if its input needs the result of a matmul.
"""

import functools
import re
from collections.abc import Iterator
from typing import NamedTuple

from jax.sharding import Mesh

from crossover_jax.costs import compiled
from crossover_jax.costs.exact_means import SCOPE

_INSTRUCTION = re.compile(r"\s*(?:ROOT )?%([\w.\-]+) = (?:\(.*?\)|\S+) ([a-z][a-z\-]*)\(")
_LIBRARY_MATMUL = re.compile(r'custom_call_target="(?:__cublas|__cudnn\$(?:conv|fmha)|__onednn\$(?:matmul|conv))')
_CALLERS = ("while", "conditional", "call")


class Overlap(NamedTuple):
    """How much of a step's compute overlaps with communication.

    Compute is counted in matrix operations: matmuls, convolutions and fused attentions, each as often as it runs.
    """

    share: float  # the fraction of matrix operations during which some message is in flight
    messages: int  # collectives between workers
    dependent: int  # messages that need the result of a matrix operation, and so wait for the gradient
    least_share: float  # the share of the message that overlaps least
    byte_share: float = 0.0  # the mean of the messages' shares, weighted by their bytes
    queued: int = 0  # messages that block the gradient, because one of its collectives queues behind them
    own_permutes: int = 0  # permutes inside a worker that start while a message is in flight


class Instruction(NamedTuple):
    """One parsed line of HLO."""

    name: str
    operation: str
    references: list[str]  # operands, control predecessors and called computations
    line: str


def overlap(text: str, mesh: Mesh, axis: str | tuple[str, ...] = "worker") -> Overlap | None:
    """Measure how much of a compiled step's compute runs while messages between workers are in flight.

    Returns None if it has no matrix operation, or sends nothing between workers.

    The schedule shows what may run concurrently, not how long it takes. XLA:CPU schedules at run time, so its share is
    0. On GPUs, a collective starts only when all earlier ones have started, and messages run one after the other. So
    once a collective inside the worker starts, only the latest message still counts as in flight.

    The all-reduce of a gradient bucket counts as fully overlapped, and not as dependent, if any matmul runs during it.

    Args:
      text: `compiled.as_text()` of a step.
      mesh: the mesh that it was compiled for.
      axis: the workers' axis, or a tuple of them.
    """
    program = Program(text)
    total = program.count_matmuls_in(program.entry)
    replay = Replay(program, mesh, axis)
    replay.run(program.entry)
    spans, sizes = replay.spans, replay.sizes
    if not total or not spans:
        return None
    # A gradient bucket cannot be sent before it is computed. So overlap with later compute counts as full overlap.
    buckets = {name for name in replay.gradient_sums if spans[name]}
    shares = {name: 1.0 if name in buckets else span / total for name, span in spans.items()}
    return Overlap(
        share=min(replay.covered / total, 1.0),
        messages=len(spans),
        dependent=replay.dependent - len(buckets),
        least_share=min(spans.values()) / total,
        byte_share=sum(size * shares[name] for name, size in sizes.items()) / sum(sizes.values()),
        queued=sum(matmuls < total for matmuls in replay.matmuls_before_waits),
        own_permutes=replay.own_permutes,
    )


class Replay:
    """Follows a schedule, and counts the matrix operations that run while each message is in flight."""

    def __init__(self, program: "Program", mesh: Mesh, axis: str | tuple[str, ...]):
        self._program, self._mesh, self._axis = program, mesh, axis
        self._has_launch_order = mesh.devices.flat[0].platform == "gpu"
        self.in_flight: dict[str, bool] = {}  # message name -> whether it is a permute, in launch order
        self.spans: dict[str, int] = {}  # by message: the matmuls during which it is in flight
        self.sizes: dict[str, float] = {}  # by message: the bytes that leave a worker
        self.gradient_sums: list[str] = []  # the all-reduces that need the result of a matmul
        self.matmuls_before_waits: list[int] = []  # for each message that blocked compute, the matmuls done by then
        # `matmuls` counts all matmuls so far, and `covered` those that ran while a message was in flight.
        self.matmuls = self.covered = self.dependent = self.own_permutes = 0

    def run(self, computation: str, runs: int = 1, has_dependent_arguments: bool = False) -> None:
        """Step through an HLO computation that runs `runs` times, and through all that it calls."""
        program = self._program
        for instruction, is_dependent in program.trace_dependence(computation, has_dependent_arguments):
            if instruction.operation.endswith("-done"):
                self.in_flight.pop(instruction.references[0], None)
            elif instruction.operation in _CALLERS:
                for callee in program.callees(instruction):
                    self.run(callee, runs * program.trip_count(instruction), is_dependent)
            elif traffic := program.traffic(instruction, self._mesh, self._axis):
                self._launch(instruction, traffic, runs, is_dependent)
            else:
                self.run_kernel(instruction, runs)

    def run_kernel(self, instruction: Instruction, runs: int) -> None:
        """Credit an instruction's matmuls to the messages that are in flight."""
        matmuls = runs * self._program.count_matmuls(instruction)
        self.matmuls += matmuls
        self.covered += matmuls if self.in_flight else 0
        for name in self.in_flight:
            self.spans[name] += matmuls

    def _launch(self, start: Instruction, traffic: list[compiled.Traffic], runs: int, is_dependent: bool) -> None:
        """Record the start of a collective, which is a message between workers or may wait behind such messages."""
        is_permute = traffic[0].operation == "collective-permute"
        if num_bytes := sum(kind.bytes_per_worker for kind in traffic):
            self.dependent += is_dependent
            if is_dependent and traffic[0].operation == "all-reduce":
                self.gradient_sums.append(start.name)
            self.spans[start.name] = 0
            self.sizes[start.name] = runs * num_bytes
            if start.operation.endswith(("-start", "send")):
                self.in_flight[start.name] = is_permute
        elif self._has_launch_order and self.in_flight:  # a collective inside the worker queues behind the messages
            self.own_permutes += is_permute
            *awaited, last = self.in_flight
            if is_permute and self.in_flight[last]:  # all permutes share a communicator, which runs one at a time
                awaited.append(last)
            for name in awaited:
                del self.in_flight[name]
                self.matmuls_before_waits.append(self.matmuls)


class Program:
    """A parsed HLO module: its computations by name, each with its instructions in the order of the schedule."""

    def __init__(self, text: str):
        self._lines: dict[str, list[str]] = {}
        self.entry: str = re.findall(r"^ENTRY %([\w.\-]+)", text, re.MULTILINE)[0]
        self.instructions: dict[str, list[Instruction]] = {}
        for name, body in re.findall(r"^(?:ENTRY )?%([\w.\-]+) \([^\n]*\{\n(.*?)^\}", text, re.MULTILINE | re.DOTALL):
            self._lines[name] = body.splitlines()
            self.instructions[name] = [
                Instruction(match[1], match[2], re.findall(r"%([\w.\-]+)", line[match.end() :]), line)
                for line in self._lines[name]
                if (match := _INSTRUCTION.match(line))
            ]
        self.count_matmuls_in = functools.cache(self._count_matmuls_in)

    def count_matmuls(self, instruction: Instruction) -> int:
        """Count the matrix operations that an instruction runs, with those of the computations that it calls."""
        if f"/{SCOPE}/" in instruction.line:  # these belong to the exchange, and follow its message
            return 0
        if instruction.operation in ("dot", "convolution") or _LIBRARY_MATMUL.search(instruction.line):
            return 1
        return self.trip_count(instruction) * sum(map(self.count_matmuls_in, self.callees(instruction)))

    def trace_dependence(self, computation: str, has_dependent_arguments: bool) -> Iterator[tuple[Instruction, bool]]:
        """Yield each instruction of a computation, and whether it needs the result of a matrix operation."""
        dependent_names: set[str] = set()
        for instruction in self.instructions[computation]:
            is_dependent = has_dependent_arguments or not dependent_names.isdisjoint(instruction.references)
            if is_dependent or self.count_matmuls(instruction):
                dependent_names.add(instruction.name)
            yield instruction, is_dependent

    def traffic(self, instruction: Instruction, mesh: Mesh, axis: str | tuple[str, ...]) -> list[compiled.Traffic]:
        """Return the bytes that an instruction sends, by link; an empty list unless it is a collective."""
        lines = [instruction.line]
        if instruction.operation.endswith("-start"):  # it may wrap its collective
            lines += [line for callee in self.callees(instruction) for line in self._lines[callee]]
        text = "\n".join(lines)
        return compiled.traffic(text, mesh, axis) if compiled.collectives(text) else []

    def _count_matmuls_in(self, computation: str) -> int:
        return sum(map(self.count_matmuls, self.instructions[computation]))

    def callees(self, instruction: Instruction) -> list[str]:
        """Return the names of the computations that an instruction calls."""
        names = " ".join(re.findall(r"(?:calls|body|to_apply|_computations?)=(\{.*?\}|\S+)", instruction.line))
        return re.findall(r"%([\w.\-]+)", names)

    def trip_count(self, instruction: Instruction) -> int:
        """Return the number of iterations of a loop, and 1 for any other instruction."""
        return compiled.trip_count(instruction.line, self._lines) if instruction.operation == "while" else 1
