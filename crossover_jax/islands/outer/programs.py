"""The jitted programs that read a segment of the model, encode it, take its outer step, and write it back.

A segment is split into parts. Each device holds `depth` whole parts and computes only on those: in arrays `[devices,
depth, ...]`, part i is at `[i % devices, i // devices]`. Only `read` and `write` communicate, to reshard the local
parameters into this layout and back. They go bucket by bucket (a group of small leaves, or one large leaf), and one
window (a chunk of bounded size) at a time.
"""

import functools
import threading
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.exchange.changes import Rows
from crossover_jax.islands.outer.arithmetic import Arithmetic, Values, Write, write_offset
from crossover_jax.islands.outer.segments import LONGEST_ROW, Bucket, Segmentation
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.outer.shards import Axes

Shardings = tuple[jax.sharding.Sharding | None, ...]


class Programs:
    """DiLoCo's jitted programs for parameters of these `shardings`. A `stripe` is one part on each device."""

    def __init__(self, segmentation: Segmentation, settings: Diloco, shardings: Shardings):
        self.arithmetic = Arithmetic(segmentation, settings)
        self._segmentation = segmentation
        self._mesh = mesh = _find_mesh(shardings)
        self._names: tuple[str, ...] = tuple(x for x in mesh.axis_names if mesh.shape[x] > 1) if mesh else ()
        self._specs = [x.spec if isinstance(x, NamedSharding) and x.mesh == mesh else P() for x in shardings]
        self.num_devices: int = mesh.size if mesh else 1
        self.depth = -(-segmentation.num_parts // self.num_devices)
        parts = P(self._names or None)
        self.sharding = NamedSharding(mesh, parts) if mesh else None

        self.read = jax.jit(self._shard_map(self._read, (self._specs, P()), parts))
        write = self._shard_map(self._write, (self._specs, P(), parts, parts, parts), self._specs)
        self.write = {
            donate: jax.jit(write, out_shardings=list(shardings), donate_argnums=(0,) if donate else ())
            for donate in (False, True)
        }
        self.begin = self._jit_over_parts(lambda row, slow, momentum: self.arithmetic.begin(slow, momentum))
        self.encode = self._jit_over_parts(self.arithmetic.encode)
        self.step = self._jit_over_parts(self.arithmetic.step)
        self.copy = jax.jit(self._shard_map(self._copy, (parts, P()), parts))
        self.with_copy = jax.jit(self._shard_map(self._with_copy, (parts, P(), parts, parts), parts), donate_argnums=0)
        self.duplicate = jax.jit(lambda values: jax.tree.map(jnp.copy, values), out_shardings=self.sharding)
        self._compiling = threading.Lock()

    def compile(self, leaves: Sequence[jax.ShapeDtypeStruct], *, donate: bool) -> None:
        """Compile all programs into JAX's caches. A second thread waits for the first, and then finds them there."""
        with self._compiling:
            for program in self.traced(leaves, donate=donate).values():
                program.lower().compile()

    def traced(self, leaves: Sequence[jax.ShapeDtypeStruct], *, donate: bool) -> dict[str, jax.stages.Traced]:
        """Trace all programs, and return them by name in the order in which an island first needs them."""

        def like(shapes: PyTree) -> PyTree:
            return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=self.sharding), shapes)

        def by_part(dtype: Any, *shape: int) -> jax.ShapeDtypeStruct:
            return like(jax.ShapeDtypeStruct((self.num_devices, self.depth, *shape), dtype))

        number, message = np.int32(0), by_part(np.uint8, self._segmentation.message_bytes)
        residual = by_part(np.uint8, self._segmentation.residual_bytes)
        read = self.read.trace(list(leaves), number)
        rows = like(read.out_info)
        begin = self.begin.trace(rows, None)
        values = like(begin.out_info[0])
        writes = by_part(np.float32, len(Write._fields))
        copy = self.copy.trace(values, number)
        is_taken = like(jax.ShapeDtypeStruct((self.num_devices,), bool))
        return {
            "read": read,
            "begin": begin,
            "encode": self.encode.trace(values, rows, by_part(np.float32)),
            "step": self.step.trace(values, values.error, message, residual, by_part(np.uint8, 2)),
            "write": self.write[donate].trace(list(leaves), number, (rows,) * 4, by_part(bool), writes),
            "copy": copy,
            "duplicate": self.duplicate.trace(values),
            "with_copy": self.with_copy.trace(values, number, like(copy.out_info), is_taken),
        }

    def _shard_map(self, function: Callable, in_specs: Any, out_specs: Any) -> Callable:
        """Wrap a function in `shard_map` over the island's mesh, if there is one."""
        mesh = self._mesh
        if mesh is None:
            return function

        @functools.wraps(function)
        def on_devices(*args: Any) -> Any:
            with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):  # the caller may have set another one
                return jax.shard_map(function, mesh=mesh, in_specs=in_specs, out_specs=out_specs, check_vma=False)(
                    *args
                )

        return on_devices

    def _jit_over_parts(self, function: Callable) -> jax.stages.Wrapped:
        """Build a jitted program that maps `function(row, *args)` over the parts of a segment."""
        segmentation, parts = self._segmentation, P(self._names or None)
        at_a_time = max(LONGEST_ROW // sum(row.size for row in segmentation.codec.vectors), 1)

        def by_part(*args: Any) -> Any:
            rows = jnp.arange(self.depth, dtype=jnp.int32) * self.num_devices + self._device_number()
            args = jnp.minimum(rows, segmentation.num_parts - 1), *jax.tree.map(lambda x: x[0], args)
            if at_a_time >= self.depth:
                results = jax.vmap(function)(*args)
            else:
                results = lax.map(lambda each: function(*each), args, batch_size=at_a_time)
            return jax.tree.map(lambda x: x[None], results)

        by_part.__name__ = function.__name__
        return jax.jit(self._shard_map(by_part, parts, parts))

    # The following methods run inside `shard_map`, on one device's shards.

    def _device_number(self) -> jax.Array | int:
        return lax.axis_index(self._names) if self._names else 0

    def _leaf_axes(self, leaf: int, rank: int) -> Axes:
        """Return the mesh axes over which each dimension of a leaf is sharded."""
        entries = (*self._specs[leaf], *[None] * rank)[:rank]
        return tuple(tuple(name for name in jax.tree.leaves(entry) if name in self._names) for entry in entries)

    def _read(self, leaves: list[jax.Array], segment: jax.Array) -> Rows:
        """Extract a segment from the parameters, resharded so that each device holds whole parts."""
        rows = []
        for bucket in self._segmentation.buckets:
            read = functools.partial(self._read_window, bucket, [leaves[i] for i in bucket.leaves])
            numbers = self._window_numbers(bucket, segment)
            windows = lax.map(read, numbers) if bucket.num_windows > 1 else read(segment)[None]
            rows.append(windows.swapaxes(0, 1).reshape(1, self.depth, -1))
        return rows

    def _window_numbers(self, bucket: Bucket, segment: jax.Array) -> jax.Array:
        """Return the indices of the windows, the equal chunks of a bucket's leaves, that belong to a segment."""
        return segment + self._segmentation.every * jnp.arange(bucket.num_windows, dtype=jnp.int32)

    def _read_window(self, bucket: Bucket, shards: list[jax.Array], number: jax.Array) -> jax.Array:
        """Read one chunk of each leaf in a bucket, and reduce-scatter them to the devices that hold their parts."""
        axes = [self._leaf_axes(i, shard.ndim) for i, shard in zip(bucket.leaves, shards, strict=True)]
        is_sharded, vectors = any(map(any, axes)), []
        for windows, shard, its_axes in zip(bucket.windows, shards, axes, strict=True):
            vector = windows.read(shard, its_axes, number).astype(widened(shard.dtype))
            replicas = tuple(name for name in self._names if name not in sum(its_axes, ()))
            # Only one replica contributes, or the sum below would count its values several times.
            vectors.append(jnp.where(lax.axis_index(replicas) == 0, vector, 0) if is_sharded and replicas else vector)
        (rows,) = bucket.layout.to_rows(vectors)
        rows = jnp.pad(rows, ((0, self.depth * self.num_devices - len(rows)), (0, 0)))
        rows = rows.reshape(self.depth, self.num_devices, -1).swapaxes(0, 1)
        return lax.psum_scatter(rows, self._names) if is_sharded else rows[self._device_number()]

    def _write(
        self,
        leaves: list[jax.Array],
        segment: jax.Array,
        terms: tuple[Rows, Rows, Rows, Rows],
        is_damaged: jax.Array,
        writes: jax.Array,
    ) -> list[jax.Array]:
        """Update a segment of the local parameters by each part's `Write`. A corrupt part writes nothing.

        `terms` are the arguments of `write_offset`.
        """
        writes = jnp.where(is_damaged[0, :, None], jnp.array(Write(), writes.dtype), writes[0])
        write, leaves = Write(*writes.T[:, :, None]), list(leaves)
        keep = self._all_gather_parts(jnp.asarray(write.keep))
        for bucket, *its_terms in zip(self._segmentation.buckets, *terms, strict=True):
            write_window = functools.partial(self._write_window, bucket, segment, write, keep, its_terms)
            shards = [leaves[i] for i in bucket.leaves]
            if bucket.num_windows > 1:
                shards = lax.fori_loop(0, bucket.num_windows, write_window, shards)
            else:
                shards = write_window(0, shards)
            for i, shard in zip(bucket.leaves, shards, strict=True):
                leaves[i] = shard
        return leaves

    def _write_window(
        self,
        bucket: Bucket,
        segment: jax.Array,
        write: Write,
        keep: jax.Array,
        terms: list[jax.Array],
        k: Any,
        shards: list[jax.Array],
    ) -> list[jax.Array]:
        """All-gather the update of a bucket's `k`-th chunk, and apply it to this device's shards of the leaves."""
        length = bucket.layout.row[0].size
        offset = write_offset(write, *(lax.dynamic_slice_in_dim(x[0], k * length, length, axis=1) for x in terms))
        offset = self._all_gather_parts(offset)
        keeps, offsets = (bucket.layout.to_leaves([jnp.broadcast_to(x, offset.shape)]) for x in (keep, offset))
        number = self._window_numbers(bucket, segment)[k]
        return [
            windows.write(shard, self._leaf_axes(i, shard.ndim), number, its_keep.astype(offset.dtype), its_offset)
            for i, windows, shard, its_keep, its_offset in zip(
                bucket.leaves, bucket.windows, shards, keeps, offsets, strict=True
            )
        ]

    def _all_gather_parts(self, rows: jax.Array) -> jax.Array:
        """All-gather each device's `[depth, length]` into `[parts, length]`."""
        if self._names:
            rows = lax.all_gather(rows, self._names).swapaxes(0, 1).reshape(-1, rows.shape[-1])
        return rows[: self._segmentation.num_parts]

    def _copy(self, values: Values, stripe: jax.Array) -> Rows:
        """Extract the outer state of one part on each device, for sending to a peer."""
        return [x[None] for x in self.arithmetic.copy(jax.tree.map(lambda x: x[0, stripe], values))]

    def _with_copy(self, values: Values, stripe: jax.Array, copy: Rows, is_taken: jax.Array) -> Values:
        """Overwrite the outer state of one part on each device with a peer's copy, where `is_taken`."""
        part = self.arithmetic.with_copy(
            jax.tree.map(lambda x: x[0, stripe], values), [x[0] for x in copy], is_taken[0]
        )
        written = jax.tree.map(lambda x, new: lax.dynamic_update_index_in_dim(x, new[None], stripe, 1), values, part)
        return written._replace(error=values.error)  # writing it back unchanged would double the time


def _find_mesh(shardings: Shardings) -> Mesh | None:
    """Return the parameters' mesh, or None if they are all uncommitted.

    A single chosen device gets one too: JAX would compile anew for each mix of committed and uncommitted arguments.
    """
    for sharding in shardings:
        if isinstance(sharding, NamedSharding):
            assert isinstance(sharding.mesh, Mesh)
            return sharding.mesh
    return next((Mesh(list(x.device_set), ("device",)) for x in shardings if x is not None), None)


cached_programs = functools.lru_cache(16)(Programs)  # islands of one process share them
