"""Checks that an island's outer optimizer step gives the same bits on this host's devices as on its CPU.

Islands are separate jobs that train one model by DiLoCo. Each applies the outer step to its own copy of the shared
(slow) weights, so any difference in rounding makes them drift apart.

`run` quantizes a pseudo-gradient (the change) to two-bit codes, and takes outer steps with the islands' own programs.
These work on one segment of the weights at a time, whose parts are spread over the devices.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax.commands.checks import hosts
from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome
from crossover_jax.exchange.wire import BLOCK
from crossover_jax.islands.outer.arithmetic import Feedback, Write
from crossover_jax.islands.outer.programs import Programs
from crossover_jax.islands.outer.segments import SHORTEST_ROW, Segmentation
from crossover_jax.islands.outer.settings import Diloco

# Unlike with the defaults, multiplying by this learning rate and momentum causes rounding.
SETTINGS = Diloco(every=2, delay=1, learning_rate=0.7, momentum=0.9)
# Each outer step's mean pseudo-gradient, as a multiple of `Inputs.change`. The 0 keeps momenta nearly subnormal.
MEANS = (0, 1, 1)
SMALL_CHANGE = 2.0**-8
# The tolerance against numpy. It allows for momentum in bfloat16; a wrong code causes an error 25 times as large.
TOLERANCE = SMALL_CHANGE / 4


class Inputs(NamedTuple):
    """The shared weights, the outer momentum and the pseudo-gradient with which the check starts."""

    slow: np.ndarray
    momentum: np.ndarray
    change: np.ndarray


def make_inputs(num_devices: int) -> Inputs:
    """Draw random weights, momentum and a pseudo-gradient, with one shard for each device.

    The pseudo-gradient is exactly representable in two bits, so every device must quantize it to the same codes.
    """
    rng = np.random.default_rng(0)
    shape = (num_devices * 2 * SETTINGS.every * SHORTEST_ROW // BLOCK, BLOCK)
    change = SMALL_CHANGE * rng.choice([-4, -1, -1, 1, 1, 4], shape)
    exponents = rng.integers(2, size=shape) * rng.integers(-140, 0, shape)
    momentum = SMALL_CHANGE * rng.normal(size=shape) * 2.0**exponents
    return Inputs(*(x.astype(np.float32) for x in (rng.normal(size=shape), momentum, change)))


def make_sharding(devices: Sequence[jax.Device]) -> NamedSharding:
    """Return the sharding that splits an array's first axis over `devices`."""
    return NamedSharding(Mesh(np.array(devices), ("fsdp",)), P("fsdp"))


def make_segmentation(inputs: Inputs) -> Segmentation:
    """Split the test's weights into the segments that an island synchronizes in turn."""
    return Segmentation((jax.ShapeDtypeStruct(inputs.slow.shape, np.float32),), SETTINGS.every, SETTINGS.wire)


def run(inputs: Inputs, sharding: NamedSharding | None) -> dict[str, np.ndarray]:
    """Run the outer steps of a single island on `inputs`, and return the intermediate and final arrays by name."""
    segmentation = make_segmentation(inputs)
    programs = Programs(segmentation, SETTINGS, (sharding,))

    def for_each_part(value: Any, dtype: Any) -> jax.Array:
        """Put a copy of `value` on the devices for each part of a segment."""
        shape = (programs.num_devices, programs.depth, *np.shape(value))
        return jax.device_put(np.broadcast_to(np.array(value, dtype), shape), programs.sharding)

    def by_part(x: jax.Array | np.ndarray) -> np.ndarray:
        """Reorder a result from `[devices, depth, ...]` to `[parts, ...]`, without padding."""
        return np.asarray(x).swapaxes(0, 1).reshape(-1, *x.shape[2:])[: segmentation.num_parts]

    leaves = [[jax.device_put(x, sharding)] for x in (inputs.slow, inputs.momentum, inputs.slow - inputs.change)]
    residual = for_each_part(np.zeros(segmentation.residual_bytes), np.uint8)
    flags, overwrite = for_each_part((1, Feedback.DROP), np.uint8), for_each_part(Write(0.0, 1.0), np.float32)
    results: dict[str, list[np.ndarray]] = {"codes": [], "outer momentum": [], "shared weights": [], "checksums": []}
    for segment in np.arange(SETTINGS.every, dtype=np.int32):
        # Wait for each read. CPU devices would run them concurrently, and mix up their collectives.
        slow, momentum, fast = (jax.block_until_ready(programs.read(x, segment)) for x in leaves)
        values, _ = programs.begin(slow, momentum)
        messages, error = programs.encode(values, fast, for_each_part(1, np.float32))
        codes, is_damaged = np.asarray(messages)[..., : segmentation.message_bytes], None
        for factor in MEANS:
            mean = jax.device_put(codes * np.uint8(factor), programs.sharding)
            values, is_damaged = programs.step(values, error, mean, residual, flags)
        terms = values.slow, slow, slow, fast
        leaves[-1] = jax.block_until_ready(programs.write[True](leaves[-1], segment, terms, is_damaged, overwrite))
        for name, x in zip(results, (codes, *values.momentum, *values.slow, values.checksum), strict=True):
            results[name].append(by_part(x))
    return {name: np.stack(parts) for name, parts in results.items()} | {"weights": np.asarray(leaves[-1][0])}


def compute_weights_in_numpy(inputs: Inputs) -> np.ndarray:
    """Compute in numpy the weights after the outer Nesterov steps.

    A fault that the CPU shares with the devices shows only here.
    """
    slow, momentum = inputs.slow, inputs.momentum
    for factor in MEANS:
        momentum = SETTINGS.momentum * momentum + factor * inputs.change
        slow = slow - SETTINGS.learning_rate * (SETTINGS.momentum * momentum + factor * inputs.change)
    return slow


def check(devices: Sequence[jax.Device]) -> Outcome:
    """Check that outer steps on `devices` equal the CPU's bit for bit, and numpy's up to rounding."""
    inputs = make_inputs(len(devices))
    actual = run(inputs, make_sharding(devices))
    with jax.default_device(hosts.cpu()):
        expected = run(inputs, None)
    for name, values in actual.items():
        bits = f"uint{8 * values.itemsize}"
        if count := np.count_nonzero(values.view(bits) != expected[name].view(bits)):
            cause = f"{count:,} of {values.size:,} values of the {name} differ from the CPU's, so islands would part"
            return Outcome("FAILED", f"other bits in the {name}", f"{cause}: {REPORT_IT}")
    errors = np.abs(actual["weights"] - compute_weights_in_numpy(inputs))
    if count := np.count_nonzero(~(errors <= TOLERANCE)):
        cause = f"{count:,} of {errors.size:,} weights are up to {errors.max():.2g} off numpy's, on the CPU too"
        return Outcome("FAILED", "wrong codes or arithmetic", f"{cause}: {REPORT_IT}")
    return Outcome("ok", f"the CPU's bits in {errors.size:,} weights")
