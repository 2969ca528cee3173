"""Estimates the compute time of a step compiled for H100s, and how much of it each message can hide behind.

This is a roofline model with assumed speeds. Kernels run one after the other. Collectives inside a worker take no time,
and messages do not slow the kernels beside them; `links.compute_slowdown` can assume that they do.
"""

import collections
import math
import re

from jax.sharding import Mesh

from crossover_jax.costs.overlap import Instruction, Program, Replay

MATMUL_FLOPS = 650e12  # per second
ATTENTION_FLOPS = 400e12
MEMORY_BANDWIDTH = 2.7e12  # bytes per second
KERNELS = ("fusion", "fusion-start", "copy", "custom-call", "dot")  # other operations only name buffers, or are tiny


class TimedReplay(Replay):
    """Replays a compiled step, and adds up the seconds of its kernels."""

    def __init__(self, text: str, mesh: Mesh):
        program = Program(text)
        super().__init__(program, mesh, "worker")
        self._by_name = {each.name: each for body in program.instructions.values() for each in body}
        self.compute_seconds = 0.0
        self.num_kernels = 0
        self.moved_bytes = 0.0
        self.hidden_seconds: dict[str, float] = collections.defaultdict(float)  # by message
        self.run(program.entry)

    def run_kernel(self, instruction: Instruction, runs: int) -> None:
        """Add a kernel's time to the step's, and divide it among the messages in flight, which share the link."""
        super().run_kernel(instruction, runs)
        if instruction.operation not in KERNELS:
            return
        parts = self._list_parts(instruction)
        moved_bytes = self._count_moved_bytes(parts)
        seconds = runs * (sum(map(self._time_matmul, parts)) or moved_bytes / MEMORY_BANDWIDTH)
        self.num_kernels += runs
        self.moved_bytes += runs * moved_bytes
        self.compute_seconds += seconds
        bytes_in_flight = sum(self.sizes[name] for name in self.in_flight)
        for name in self.in_flight:
            self.hidden_seconds[name] += seconds * self.sizes[name] / bytes_in_flight

    def _list_parts(self, kernel: Instruction) -> list[Instruction]:
        """List a kernel's instruction, and then all that are fused into it."""
        parts = [kernel]
        for callee in self._program.callees(kernel):
            for instruction in self._program.instructions[callee]:
                parts += self._list_parts(instruction)
        return parts

    def _list_operands(self, instruction: Instruction) -> list[Instruction]:
        operands = instruction.line.partition(f" {instruction.operation}(")[2].partition(")")[0]
        return [self._by_name[name] for name in re.findall(r"%([\w.\-]+)", operands)]

    def _time_matmul(self, instruction: Instruction) -> float:
        """Return the seconds of a matmul or of cuDNN's causal attention, and 0 for any other instruction."""
        if instruction.operation == "dot" or 'custom_call_target="__cublas' in instruction.line:
            contracted = re.findall(r'lhs_contracting_dim\w*\W+?[\[{]([\d," ]*)', instruction.line)[0]
            left = _read_shape(self._list_operands(instruction)[0])
            depth = math.prod(left[int(axis)] for axis in re.findall(r"\d+", contracted))
            return 2 * depth * math.prod(_read_shape(instruction)) / MATMUL_FLOPS
        if target := re.search(r'custom_call_target="__cudnn\$fmha(\w*)', instruction.line):
            batch, heads, sequence, head_size = _read_shape(instruction)
            num_matmuls = 5 if target[1].endswith("Backward") else 2  # the causal mask saves half of each
            return num_matmuls * batch * heads * sequence**2 * head_size / ATTENTION_FLOPS
        return 0.0

    def _count_moved_bytes(self, parts: list[Instruction]) -> float:
        """Estimate the bytes that a kernel reads and writes. One that slices a large buffer touches only the slices."""
        slices = [part for part in parts if part.operation == "dynamic-slice"]
        slices += [self._list_operands(part)[1] for part in parts if part.operation == "dynamic-update-slice"]
        limit = sum(map(_count_bytes, slices)) if slices else math.inf
        return sum(min(_count_bytes(buffer), limit) for buffer in (parts[0], *self._list_operands(parts[0])))


def _read_results(instruction: Instruction) -> list[tuple[int, list[int]]]:
    """Read the bits per element and the shape of each of an instruction's results."""
    types = instruction.line.partition(" = ")[2].partition(f" {instruction.operation}(")[0]
    arrays = re.findall(r"\b[a-z]+(\d*)\w*\[([\d,]*)\]", types)
    return [(int(bits or 8), [int(size) for size in shape.split(",") if size]) for bits, shape in arrays]


def _read_shape(instruction: Instruction) -> list[int]:
    """Read the shape of an instruction's first result."""
    return _read_results(instruction)[0][1]


def _count_bytes(instruction: Instruction) -> float:
    """Count the bytes of an instruction's results."""
    return sum(bits / 8 * math.prod(shape) for bits, shape in _read_results(instruction))
