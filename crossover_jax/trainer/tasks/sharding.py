"""Translates the PartitionSpecs and sharding annotations of a user's model to a worker's mesh axes."""

import dataclasses
import itertools
import math
from collections.abc import Mapping
from typing import Any

import jax
from jax.sharding import AbstractMesh
from jax.sharding import PartitionSpec as P

from crossover_jax.trainer.task import Task, Variables
from crossover_jax.workers.specs import fsdp_specs

PyTree = Any
Roles = Mapping[str, str | None]  # maps a model's axis names to the worker's
ROLES = {"fsdp": "fsdp", "data": "fsdp", "dp": "fsdp", "tensor": "tensor", "model": "tensor", "tp": "tensor"}


@dataclasses.dataclass(frozen=True, kw_only=True)
class AnnotatedTask(Task):
    """A task whose model has sharding annotations. `Task.specs` overrides them if it is set."""

    annotations: Variables | None  # a spec for each trained and frozen leaf
    shapes: Variables  # of these leaves

    def specs_for(self, *, fsdp: int, tensor: int) -> Variables | None:
        """Return the PartitionSpecs for these axis sizes: the task's own, or else from the model's annotations."""
        if self.specs is not None or not axis_names(self.annotations):
            return self.specs
        annotations = rename_axes(self.annotations, axis_roles(self.axes))
        if tensor > 1 and "tensor" not in axis_names(annotations):
            raise ValueError(
                f"`config.inner.tensor` must be 1 unless the model's sharding annotations name that axis, got {tensor} "
                f'and the names {axis_names(self.annotations)}: pass `axes={{NAME: "tensor"}}` or `specs` to '
                "`nnx_task`."
            )
        mesh = AbstractMesh((fsdp, tensor), ("fsdp", "tensor"))
        has_fsdp = "fsdp" in axis_names(annotations)

        def spec_of(annotation: P, leaf: jax.ShapeDtypeStruct) -> P:
            spec = _drop_indivisible_axes(annotation, leaf.shape, mesh)
            return spec if has_fsdp and len(annotation) else _with_fsdp(spec, leaf, mesh)

        specs = jax.tree.map(spec_of, annotations, self.shapes)
        return specs._replace(frozen=specs.frozen or None)  # `Task.frozen` need not come from the model


def axis_roles(axes: Roles | None) -> Roles:
    """Map a model's axis names to "fsdp", "tensor" or None, by the usual names and the user's `axes`."""
    for name, role in (axes or {}).items():
        if role not in ("worker", "fsdp", "tensor", None):
            raise ValueError(
                f'`axes` must map each name to "worker", "fsdp", "tensor" or None, got {role!r} for {name!r}.'
            )
    return ROLES | {name: None if role == "worker" else role for name, role in (axes or {}).items()}


def with_worker_axes(task: Task) -> Task:
    """Rename the axes in a task's `specs` to the worker's."""
    specs = task.specs
    if specs is not None and not isinstance(specs, Variables):  # a bare tree of specs describes the whole model
        specs = Variables(specs, frozen=specs if isinstance(task, AnnotatedTask) else None)
    return dataclasses.replace(task, specs=rename_axes(specs, axis_roles(task.axes)))


def rename_axes(specs: PyTree, roles: Roles) -> PyTree:
    """Rename the axes in PartitionSpecs by `roles`, dropping repeats: an axis can shard only one dimension.

    >>> rename_axes(P(("data", "fsdp"), "tp", "other"), ROLES) == P("fsdp", "tensor", "other")
    True
    """

    def renamed_spec(spec: P) -> P:
        entries: list[tuple[str, ...]] = []
        for entry in spec:
            axes = dict.fromkeys(roles.get(name, name) for name in jax.tree.leaves(entry))
            entries.append(tuple(axis for axis in axes if axis is not None and axis not in jax.tree.leaves(entries)))
        return P(*entries)

    return jax.tree.map(lambda leaf: renamed_spec(getattr(leaf, "spec", leaf)), specs)


def axis_names(specs: PyTree) -> list[str]:
    """List the mesh axis names that occur in a tree of PartitionSpecs."""
    return sorted({name for spec in jax.tree.leaves(specs) for name in jax.tree.leaves(tuple(spec))})


def unknown_axes(task: Task) -> list[str]:
    """Return the axis names in a task's specs or annotations that map to neither "fsdp" nor "tensor"."""
    specs = task.specs
    if specs is None and isinstance(task, AnnotatedTask):
        specs = rename_axes(task.annotations, axis_roles(task.axes))
    return [name for name in axis_names(specs) if name not in ("fsdp", "tensor")]


def _drop_indivisible_axes(annotation: P, shape: tuple[int, ...], mesh: AbstractMesh) -> P:
    """Keep only the entries of a spec that divide their dimension. Annotations are written for all model sizes."""
    entries: list[tuple[str, ...]] = [()] * len(shape)
    for dimension, (entry, size) in enumerate(zip(annotation, shape, strict=False)):
        axes = tuple(axis for axis in jax.tree.leaves(entry) if mesh.shape.get(axis, 1) > 1)
        if size % math.prod(mesh.shape[axis] for axis in axes) == 0:
            entries[dimension] = axes
    return P(*entries)


def _with_fsdp(spec: P, leaf: jax.ShapeDtypeStruct, mesh: Any) -> P:
    """Add "fsdp" to a large leaf's spec, along a dimension that is not sharded yet."""
    if not fsdp_specs(leaf, mesh):
        return spec
    whole_sizes = [1 if entry else size for entry, size in zip(spec, leaf.shape, strict=True)]
    default = fsdp_specs(leaf.update(shape=whole_sizes), mesh, min_size=0)
    return P(*(entry or other for entry, other in itertools.zip_longest(spec, default)))
