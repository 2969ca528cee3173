"""The order in which a program for GPUs launches its collectives, from the sequence of thunks that XLA dumps."""

import itertools
import re

import numpy as np

from crossover_jax.costs import plan
from crossover_jax.costs.overlap import Program

COLLECTIVE = re.compile(r": k(AllGather|AllReduce|AllToAll|ReduceScatter|CollectivePermute)")
MATMUL = re.compile(r"gemm|cublas|kCuDnn", re.IGNORECASE)
# These only concern the code inside kernels, not their order.
QUICK_KERNELS = {"xla_backend_optimization_level": 0, "xla_gpu_disable_gpuasm_optimizations": True}


def compile_and_read_launches(lowered, folder, options):
    """Returns the compiled program, and a letter for each launch: a message's start (s) and end (e), any other
    collective (c), and a matmul (m)."""
    compiled = lowered.compile(options | QUICK_KERNELS | {"xla_dump_to": str(folder)})
    (path,) = folder.glob("*thunk_sequence.txt")
    launches, messages = "", set()
    for before, line in itertools.pairwise(["", *path.read_text().splitlines()]):
        if COLLECTIVE.search(line) and "communication_stream[1]" in before:
            messages.add(re.search(r"async_id=(\d+)", before)[1])
            launches += "s"
        elif "kAsyncDone" in line and re.search(r"async_id=(\d+)", line)[1] in messages:
            launches += "e"
        elif COLLECTIVE.search(line):
            launches += "c"
        elif MATMUL.search(line):
            launches += "m"
    return compiled, launches


def hides_its_only_message(launches, has_mean=False):
    """Whether a single message is in flight from the first matmul to the last, with FSDP's collectives among them.

    A low-rank mean has matmuls after the message. Then `overlap` must show that none of them is the gradient's.
    """
    return bool(re.fullmatch(f"c*s[cm]*e{'[cm]' if has_mean else 'c'}*", launches)) and "cm" in launches


def queues_no_message(launches):
    """Whether each message ends before the next starts, so that no collective is launched behind a waiting one."""
    return bool(re.fullmatch("[cm]*(s[cm]*e[cm]*)+", launches))


def count_overlapped_messages(launches):
    """Count the messages that are in flight during a matmul. One inside a loop counts once."""
    return len(re.findall("sc*m[cm]*e", launches))


def advice_with_overlap(num_workers):
    """Each form of `plan`'s advice that claims to overlap, by its workers and its call.

    Of gossip's streams the longest stands for all, and of DiLoCo's periods the shortest.
    """
    lines = {}
    for from_scratch, rate in itertools.product((True, False), np.geomspace(1e12, 1e7, 200)):
        advice = plan.recommend(8e9, num_workers, 4.0, plan.Link(rate, 0.0), from_scratch=from_scratch)
        name = f"{num_workers}: {re.sub(r'(every|stream)=[0-9]+', lambda found: found[1], advice.take)}"
        if advice.exchange.overlap and (advice.exchange.kind == "gossip" or name not in lines):
            lines[name] = advice.exchange
    return lines


def collectives_that_messages_need(text):
    """Return the names of the collectives from which a compiled step computes its overlapped messages."""
    program, needed, found = Program(text), set(), []
    for instruction in reversed(program.instructions[program.entry]):
        if instruction.name in needed:
            needed.update(instruction.references)
            found += re.findall(r"^(?:all-|reduce-scatter|collective-).*", instruction.name)
        elif instruction.operation.endswith("-start") and "_xla_stream_annotation" in instruction.line:
            needed.update(instruction.references)
    assert needed, "the step overlaps no message"
    return found
