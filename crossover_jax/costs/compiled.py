"""Reads a program's collectives and their bytes from its compiled HLO (`compiled.as_text()`).

Only the HLO shows the collectives that the partitioner inserts for sharding inside a worker, the execution order, and
how messages between TPU slices are lowered. The module `traced` counts collectives in the jaxpr instead.

The main function is `traffic`. It expands each collective into messages (source, target, bytes), and sums them by link:
ICI inside a TPU slice or a host, and DCN between them. The functions below it parse XLA's notations.
"""

import collections
import functools
import math
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh

Edge = tuple[int, int, float]  # source, target, bytes

# "%name = type operation(operands), attributes". A tuple of types contains spaces, and attributes may contain "=". The
# operation is therefore the word after the first type and before a bracket.
_DEFINITION = re.compile(r"^\s*(?:ROOT )?%?[\w.\-]+ = (?:\(.*?\)|\S+) ([a-z][a-z\-]*)\(")
# As above, with the name, the result and the operands.
_OPERATION = re.compile(r"^\s*(?:ROOT )?(%?[\w.\-]+) = (\(.*?\)|\S+) ([a-z][a-z\-]*)\(([^)]*)\)")
_COLLECTIVES = (
    "all-gather",
    "all-reduce",
    "all-to-all",
    "collective-broadcast",
    "collective-permute",
    "ragged-all-to-all",
    "reduce-scatter",
    "send",
)
# As above, with the result, for collectives of known size. "-done" is excluded, so that a pair counts once.
_COLLECTIVE_LINE = re.compile(
    r"= (?P<result>\(*[a-z]+\d*[a-z0-9]*\[.*?) "
    r"(?P<operation>all-gather|all-reduce|reduce-scatter|all-to-all|collective-permute|send)(?P<start>-start)?\("
)
_COMPUTATION = re.compile(r"^(?:ENTRY )?%?([\w.\-]+) \(.*\{$")
# The dtype and the shape; on TPUs also the order of the dimensions, minor first, and the tile: "u8[1,9]{1,0:T(4,128)…".
_SHAPE = re.compile(r"\b(pred|[a-z]+\d+[a-z0-9]*)\[([\d,]*)\](?:\{([\d,]+):T\(([\d,]+)\))?")
_MESH_GROUPS = re.compile(
    r"replica_groups=mesh\[(?P<sizes>[^\]]*)\]"
    r"(?:, device_ids=\((?:\[(?P<shape>[\d,]+)\](?:T\((?P<order>[\d,]+)\))?|(?P<ids>[\d,]+))\))?"
    r" \{(?P<axes>(?:'[^']+'(?::\(\d+\)\d+)?,? ?)*)\}(?:,|$)"
)
_RING = {  # bytes that each of g members sends, in units of the operation's result
    "all-reduce": lambda g: 2 * (g - 1) / g,
    "all-gather": lambda g: (g - 1) / g,
    "reduce-scatter": lambda g: g - 1,
    "all-to-all": lambda g: (g - 1) / g,
}
_SENT = {  # likewise for collectives between TPU slices, but in units of the operand, since their HLO shows that
    "ALL_REDUCE": lambda g: 2 * (g - 1) / g,
    "ALL_GATHER": lambda g: g - 1,
    "REDUCE_SCATTER": lambda g: (g - 1) / g,
    "ALL_TO_ALL": lambda g: (g - 1) / g,
}


def collectives(text: str) -> collections.Counter:
    """Count the collectives of each kind, and the conditionals, in a compiled program (`compiled.as_text()`).

    An asynchronous start/done pair counts once. Between slices of a pod, a permute appears as a "send".

    >>> collectives("  ROOT p = f32[2]{0} collective-permute(x), channel_id=1")
    Counter({'collective-permute': 1})
    """
    counts = collections.Counter()
    for line in text.splitlines():
        match = _DEFINITION.match(line)
        name = match.group(1).removesuffix("-start") if match else ""
        if name in _COLLECTIVES or name == "conditional":
            counts[name] += 1
    return counts


def schedule(text: str) -> list[str]:
    """List the operations of a compiled program's entry computation, in the order in which they run.

    A fusion around a matrix product and a library call for one (cuDNN, cuBLAS) are called "matmul". An operation that
    only reads such a fusion's result is not, although its line names the fusion.

    >>> schedule('ENTRY main\\n  a = f32[2]{0} custom-call(x), metadata={op_name="jit(f)/conv_general_dilated"}')
    ['matmul']
    >>> schedule('ENTRY main\\n  a = f32[2]{0} fusion(gemm_fusion_dot_general), metadata={op_name="jit(f)/mul"}')
    ['fusion']
    """
    operations = []
    for line in text[text.index("ENTRY") :].splitlines():
        if match := _DEFINITION.match(line):
            name = match.group(1)
            is_matmul = name in ("convolution", "dot") or (
                name in ("fusion", "custom-call") and re.search(r'op_name="[^"]*(?:dot_general|conv_general)', line)
            )
            operations.append("matmul" if is_matmul else name)
    return operations


def in_flight(text: str) -> int | None:
    """Count the bytes per chip of message buffers that stay alive during a loop of a compiled program.

    Returns None if its entry computation has no loop.

    Counts the buffers of collectives, sends and receives that start before the loop and finish after it. Outgoing data
    count once however many permutes or sends carry them, even if they are a leaf of the state itself. Of several loops,
    the one with the most bytes counts.

    >>> start = " s = (f32[8]{0}, f32[8]{0}, u32[]) collective-permute-start(x)"
    >>> done, loop = " d = f32[8]{0} collective-permute-done(s)", " w = f32[] while(y), body=b"
    >>> [in_flight("\\n".join(["ENTRY", *x])) for x in ([start, loop, done], [start, done, loop], [start, done])]
    [64, 0, None]
    >>> in_flight("\\n".join(["ENTRY", " s = (u8[1,8]{1,0}, u8[4,8]{1,0}) all-gather-start(x)", loop]))
    40
    """
    buffers: dict[str, dict[str, int]] = {}  # for each unfinished collective, the sizes of its buffers by name
    most_bytes = None
    for line in text[text.index("ENTRY") :].splitlines():
        if line.startswith("}"):
            break
        if not (match := _OPERATION.match(line)):
            continue
        name, result, operation, operands = match.groups()
        # Scalars in the result are the context of an asynchronous operation, not buffers.
        size = sum(_count_bytes(*array) for array in _SHAPE.findall(result) if array[1])
        if operation == "while":
            alive = {key: size for sizes in buffers.values() for key, size in sizes.items()}
            most_bytes = max(most_bytes or 0, sum(alive.values()))
        elif operation in ("send", "recv", "collective-permute-start"):
            size //= 2 if operation == "collective-permute-start" else 1  # its result lists the outgoing buffer too
            data = operands.split(",")[0] if operation == "send" else operands  # the other operand of a send is a token
            outgoing, incoming = {f"of {data}": size}, {f"to {name}": size}
            buffers[name] = {"send": outgoing, "recv": incoming}.get(operation, outgoing | incoming)
        elif operation.endswith("-start") and operation.removesuffix("-start") in _COLLECTIVES:
            buffers[name] = {name: size}  # its result lists the outgoing buffer too; an all-reduce has only one
        elif operation.endswith("-done"):
            buffers.pop(operands, None)
    return most_bytes


class Traffic(NamedTuple):
    """All collectives of one kind over the same mesh axes and links: their number, and the most that a chip sends."""

    operation: str
    axes: tuple[str, ...]  # the mesh axes along which sender and receiver differ
    link: str  # "DCN" between TPU slices, or between hosts of other devices; else "ICI"
    count: int
    bytes_per_chip: float
    bytes_per_worker: float  # the most bytes that any worker sends to other workers


def traffic(text: str, mesh: Mesh, axis: str | tuple[str, ...] = "worker") -> list[Traffic]:
    """Count the bytes that a compiled program (`compiled.as_text()`) sends over the links of `mesh`.

    `axis` is the workers' axis, or a tuple of them if there are several. The counting rules:

    * A permute sends its message once per source-target pair.
    * Any other collective sends what a ring over its group needs, which is the minimum.
    * On TPUs, a message counts with the padding of its tiles.
    * An operation in a loop counts once per iteration, or once if the text does not give their number.
    * Both branches of a conditional count, so an exchange that compiles to a switch gets an upper bound.
    * For a pod of several slices, the compiler writes the text of one. Traffic inside a slice counts for the first.

    >>> mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), ("worker",))
    >>> traffic(" a = f32[8]{0} collective-permute(b), source_target_pairs={{0,1},{1,0}}", mesh)[0].bytes_per_worker
    32.0
    >>> traffic(" a = (f32[8]{0}, f32[4]{0}) all-reduce(b, c), replica_groups={{0,1}}", mesh)[0].bytes_per_chip
    48.0
    >>> traffic(" a = (f32[4]{0}, f32[8]{0}) all-gather-start(b), replica_groups={{0,1}}", mesh)[0].bytes_per_chip
    16.0
    """
    locations = _locate_devices(mesh, (axis,) if isinstance(axis, str) else axis)
    names = np.array(mesh.axis_names)
    counts: collections.Counter = collections.Counter()
    chip_bytes: dict = collections.defaultdict(lambda: np.zeros(mesh.size))
    worker_bytes: dict = collections.defaultdict(lambda: np.zeros(mesh.size))  # indexed by worker
    for operation, edges, times in _parse_messages(text, list(mesh.devices.flat)):
        if not edges:
            continue
        source, target, num_bytes = (np.array(column) for column in zip(*edges, strict=True))
        crosses = locations.mesh[source] != locations.mesh[target]
        crosses = np.column_stack([crosses, locations.slice[source] != locations.slice[target]])
        # Loop over kinds of links, not over messages: 16,384 chips send half a million, which would take seconds.
        kinds, kind_indices = np.unique(crosses, axis=0, return_inverse=True)
        for i, (*differs, over_dcn) in enumerate(kinds.tolist()):
            kind = (operation, tuple(names[differs].tolist()), "DCN" if over_dcn else "ICI")
            is_this_kind = kind_indices.reshape(-1) == i
            s, t, size = source[is_this_kind], target[is_this_kind], times * num_bytes[is_this_kind]
            counts[kind] += times
            # `sent[kind][s] += size` would count a device only once, however many messages it sends.
            np.add.at(chip_bytes[kind], s, size)
            np.add.at(worker_bytes[kind], locations.worker[s], size * (locations.worker[s] != locations.worker[t]))
    return [
        Traffic(
            *kind,
            count=counts[kind],
            bytes_per_chip=chip.max().item(),
            bytes_per_worker=worker_bytes[kind].max().item(),
        )
        for kind, chip in sorted(chip_bytes.items())
    ]


class _DeviceLocations(NamedTuple):
    """The position of each device of a mesh."""

    mesh: np.ndarray  # its coordinates [devices, axes]
    worker: np.ndarray  # the number of its worker
    slice: np.ndarray  # the number of its slice, or of its host: the devices that it reaches over ICI


def _locate_devices(mesh: Mesh, axes: tuple[str, ...]) -> _DeviceLocations:
    """Find the mesh coordinates, the worker and the slice or host of each device."""
    coordinates = np.stack(np.unravel_index(np.arange(mesh.size), mesh.devices.shape), axis=-1)
    worker_coordinates = coordinates[:, [mesh.axis_names.index(name) for name in axes]]
    worker = np.unique(worker_coordinates, axis=0, return_inverse=True)[1].reshape(-1)
    return _DeviceLocations(coordinates, worker, np.array([_slice_or_host(device) for device in mesh.devices.flat]))


def _slice_or_host(device: jax.Device) -> int:
    """Return the index of a TPU's slice, or of any other device's host.

    Devices with the same index reach each other over ICI.
    """
    return (getattr(device, "slice_index", 0) or 0) if device.platform == "tpu" else device.process_index


def _parse_messages(text: str, devices: list[jax.Device]) -> Iterator[tuple[str, list[Edge], int]]:
    """Yield each collective of an HLO text: its name, its messages (source, target, bytes), and how often it runs.

    Devices are named by their positions in the mesh. The text of permutes and groups uses these too, but sends between
    slices name devices by `id`.
    """
    index_by_id = {device.id: i for i, device in enumerate(devices)}
    for line, times in _count_line_runs(text):
        if not (match := _COLLECTIVE_LINE.search(line)):
            continue
        operation = match["operation"]
        sizes = [_count_bytes(*array) for array in _SHAPE.findall(match["result"])]
        if operation == "send" and (ids := re.findall(r"\{(\d+)->(\d+)\}", line)):
            yield operation, [(index_by_id[int(s)], index_by_id[int(t)], sizes[0]) for s, t in ids], times
        elif operation == "send":
            yield *_parse_multislice_collective(line, sizes[0], devices), times
        elif operation == "collective-permute":
            pairs = re.search(r"source_target_pairs=\{(.*?)\}\}", line)
            ids = re.findall(r"(\d+),(\d+)", pairs[1]) if pairs else []
            size = _permuted_bytes(match, sizes)
            yield operation, [(int(s), int(t), size) for s, t in ids if s != t], times
        else:
            groups = [group for group in replica_groups(line, len(devices)) if len(group) > 1]
            yield operation, _list_ring_messages(groups, functools.partial(_ring_bytes, match, sizes)), times


def _permuted_bytes(match: re.Match, sizes: list[int]) -> int:
    """Return the size in bytes of a collective-permute's message.

    The GPU compiler combines permutes, so it may be a tuple of arrays.
    """
    if not match["start"]:
        return sum(sizes)
    if not match["result"].startswith("(("):
        return sizes[0]
    # The result lists a tuple of the operands, what arrives for each, and perhaps scalars of context.
    operands = re.sub(r"\{.*?\}", "", match["result"]).partition(")")[0]  # a TPU's layouts have brackets too
    return sum(sizes[: len(_SHAPE.findall(operands))])


def _list_ring_messages(groups: list[list[int]], num_bytes: Callable[[int], float]) -> list[Edge]:
    """List the messages of a ring in each group: every member sends `num_bytes(group size)` to the next."""
    return [
        (source, target, num_bytes(len(group)))
        for group in groups
        for source, target in zip(group, [*group[1:], group[0]], strict=True)
    ]


def _ring_bytes(match: re.Match, sizes: list[int], group_size: int) -> float:
    """Compute the bytes that each member of a collective's group sends, from the sizes of its results."""
    result = float(sum(sizes))
    if match["operation"] == "all-gather" and match["start"]:
        result *= group_size / (group_size + 1)  # the result lists the operands too, 1/g of the gathered bytes
    if match["operation"] == "reduce-scatter" and match["start"]:
        result /= group_size + 1  # here the operands are g times the scattered bytes
    if match["operation"] == "all-to-all" and match["start"]:
        result /= 2
    if match["operation"] == "all-reduce" and match["start"] and match["result"].startswith("(("):
        result /= 2  # only newer versions of XLA list the operands
    return result * _RING[match["operation"]](group_size)


def _parse_multislice_collective(line: str, size: int, devices: list[jax.Device]) -> tuple[str, list[Edge]]:
    """Parse the name and the messages of a collective between TPU slices, which HLO shows as a send."""
    kind, target = (
        match[1] if (match := re.search(rf'_xla_megascale_{name}="(.*?)"', line)) else ""
        for name in ("transfer_type", "target")
    )
    if kind not in _SENT:
        raise ValueError(f"`traffic` knows sends between slices that are {', '.join(_SENT)}, got {kind!r}.")
    edges = _list_ring_messages(_parse_multislice_groups(target, devices), lambda g: size * _SENT[kind](g))
    return f"{kind.lower().replace('_', '-')} by send", edges


def _parse_multislice_groups(target: str, devices: list[jax.Device]) -> list[list[int]]:
    """Parse the device groups of a collective between TPU slices.

    "{1,2,3}x{0:7}" lists slices, counted from 1, and the first and last device that take part in each.
    """
    slices, first, last = re.findall(r"^\{([\d,]+)\}x\{(\d+):(\d+)\}$", target)[0]
    by_slice = collections.defaultdict(list)
    for i, device in enumerate(devices):
        by_slice[_slice_or_host(device)].append((device.id, i))
    members = [sorted(by_slice[int(s) - 1]) for s in slices.split(",")]
    return [[member[d][1] for member in members] for d in range(int(first), int(last) + 1)]


def _count_line_runs(text: str) -> Iterator[tuple[str, int]]:
    """Yield each line of an HLO text, with how often it runs."""
    bodies: dict[str, list[str]] = {"": []}  # by computation; "" holds the lines outside of any
    name = ""
    for line in text.splitlines():
        if match := _COMPUTATION.match(line):
            name = match[1]
            bodies[name] = []
        bodies[name].append(line)
        name = "" if line.startswith("}") else name
    # Build the call graph. A line's run count is the product of the trip counts of all loops around it.
    callers = collections.defaultdict(list)
    for caller, lines in bodies.items():
        for line in lines:
            times = trip_count(line, bodies) if " while(" in line else 1
            # "body=%a", "to_apply=%a", "branch_computations={%a, %b}": after "=", whatever the attribute is called.
            for called in re.findall(r"\w+=\{?((?:%[\w.\-]+(?:, )?)+)", line.partition(" = ")[2]):
                for callee in re.findall(r"[\w.\-]+", called):
                    callers[callee].append((caller, times))

    @functools.cache
    def runs(name: str) -> int:
        """Count how often an HLO computation runs, through all loops around it."""
        return sum(times * runs(caller) for caller, times in callers[name]) if callers[name] else 1

    for name, lines in bodies.items():
        for line in lines:
            yield line, runs(name)


def trip_count(line: str, bodies: dict[str, list[str]]) -> int:
    """Return the number of iterations of an HLO loop, or 1 if it is unknown.

    This is XLA's `known_trip_count`, or else the constant with which the loop's condition compares its counter.
    """
    if match := re.search(r'"known_trip_count":\{"n":"(\d+)"\}', line):
        return int(match[1])
    # The counters of `scan` and `fori_loop` start at 0 and grow by one, so the bound is the number of iterations.
    condition = re.search(r"condition=%?([\w.\-]+)", line)
    lines = "\n".join(bodies.get(condition[1], [])) if condition else ""
    compared = re.search(r"ROOT .* compare\(%?[\w.\-]+, %?([\w.\-]+)\), direction=LT", lines)
    bound = compared and re.search(rf"%?{re.escape(compared[1])} = s32\S* constant\((\d+)\)", lines)
    return int(bound[1]) if bound else 1


def replica_groups(line: str, num_devices: int) -> list[list[int]]:
    """Parse the groups of devices that take part in a collective, from its line of HLO.

    They may be written as lists, as axes of a mesh, or as a reshaped, transposed and reshaped iota.

    Raises `ValueError` for any other notation: putting all devices in one group would be a guess.

    >>> replica_groups("replica_groups=[2,2]<=[2,2]T(1,0)", 4)
    [[0, 2], [1, 3]]
    >>> replica_groups("replica_groups=mesh['worker'=2,'data'=2] {'worker'}, use_global_device_ids=true", 4)
    [[0, 2], [1, 3]]
    >>> replica_groups("replica_groups=mesh['x'=4,'y'=2], device_ids=([2,4]T(1,0)) {'y'}", 8)
    [[0, 4], [1, 5], [2, 6], [3, 7]]
    >>> replica_groups("replica_groups=mesh['x'=4], device_ids=(3,2,1,0) {'x':(1)2}", 4)
    [[3, 1], [2, 0]]
    """
    if match := _MESH_GROUPS.search(line):
        return _groups_along_axes(match)
    if match := re.search(r"replica_groups=\[([\d,]+)\]<=\[([\d,]+)\](?:T\(([\d,]+)\))?", line):
        shape, source, order = ([int(x) for x in (part or "").split(",") if x] for part in match.groups())
        iota = np.arange(math.prod(source)).reshape(source)
        return (iota.transpose(order) if order else iota).reshape(shape).tolist()
    if match := re.search(r"replica_groups=\{(\{.*?\})\}", line):
        return [[int(x) for x in group.split(",")] for group in re.findall(r"\{([\d,]+)\}", match[1])]
    if "replica_groups=" in line and "replica_groups={}" not in line:
        raise ValueError(f"`replica_groups` cannot be read from {line.partition('replica_groups=')[2][:80]!r}.")
    return [list(range(num_devices))]


def _groups_along_axes(match: re.Match) -> list[list[int]]:
    """Expand replica groups that are written as axes of a mesh into lists of devices.

    "'x':(2)4" is a sub-axis: the middle axis if x is reshaped to (2, 4, -1).
    """
    sizes = {name: int(size) for name, size in re.findall(r"'([^']+)'=(\d+)", match["sizes"])}
    shape, order, ids = ([int(x) for x in re.findall(r"\d+", match[name] or "")] for name in ("shape", "order", "ids"))
    positions = np.arange(math.prod(sizes.values()))
    devices = np.array(ids) if ids else positions.reshape(shape or -1).transpose(order or None).ravel()
    group_starts = positions
    offsets = np.zeros(1, int)  # of a group's members from its first
    for name, before, part in re.findall(r"'([^']+)'(?::\((\d+)\)(\d+))?", match["axes"]):
        length = int(part or sizes[name])
        stride = math.prod(list(sizes.values())[list(sizes).index(name) :]) // (int(before or 1) * length)
        group_starts = group_starts[group_starts // stride % length == 0]
        offsets = np.add.outer(offsets, stride * np.arange(length)).ravel()
    return devices[np.add.outer(group_starts, offsets)].tolist()


def _count_bytes(dtype: str, shape: str, order: str, tile: str) -> int:
    """Return the size in bytes of an array of HLO, whose minor dimensions are padded to whole tiles if it has any.

    >>> _count_bytes("u8", "1,1000", "", ""), _count_bytes("u8", "1,1000", "1,0", "4,128")
    (1000, 4096)
    """
    bits = 8 if dtype == "pred" else int(re.findall(r"\d+", dtype)[0])
    sizes, minor_first, tile_sizes = ([int(x) for x in text.split(",") if x] for text in (shape, order, tile))
    for dimension, multiple in zip(minor_first, reversed(tile_sizes), strict=False):
        sizes[dimension] += -sizes[dimension] % multiple
    return math.prod(sizes) * bits // 8
