"""Hashes what a user's task computes, so that a resume or an export can detect that its code has changed.

The hashes cover jaxprs rather than source code, so a change is detected wherever it is: in a helper, a closure or a
notebook's cell.

Other versions or devices may trace the same code differently, so a fingerprint also names its tracer, and hashes the
user's files. Edits to `Task.scores` and `Task.export` are not detected.
"""

import importlib.metadata
import pathlib
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import numpy as np

from crossover_jax.trainer.data.examples import Examples
from crossover_jax.trainer.data.split import Draw, stack_columns
from crossover_jax.trainer.processes.identity import code_version, digest
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.loss import loss_terms
from crossover_jax.trainer.tasks.variables import first_variables, to_shape_dtype
from crossover_jax.trainer.user_code import LIBRARIES

PyTree = Any
Fingerprint = Mapping[str, Any]
NUM_AUGMENTED = 8  # augmented examples to hash, in order to detect changes in `preprocess`
MOST_BYTES = 2**26  # most bytes to hash per array; a larger array is sampled at evenly spaced rows
COMPUTED = ("init", "loss", "pretrained", "preprocess")  # the fields whose hashes may depend on the tracer


def compute_fingerprint(task: Task, rows: int, *, augments: bool) -> Fingerprint:
    """Hash each field of a validated task, as JSON. Its loss is traced for `rows` examples."""
    # A jaxpr's text has the names of jitted functions, so renaming this one would change stored fingerprints.
    init = jax.jit(partial(first_variables, task, 0))
    variables = jax.eval_shape(init)._replace(frozen=jax.tree.map(to_shape_dtype, task.frozen))

    def terms(variables: PyTree, batch: PyTree) -> PyTree:
        return loss_terms(task.loss, variables, batch, key=jax.random.key(0), train=True)

    fields = {
        "init": hash_function(init),
        "loss": hash_function(terms, variables, task.train_data.shapes(rows)),
        "pretrained": _hash_arrays(task.pretrained),
        "best": task.best,
        "classes": digest(repr(list(task.classes)).encode()),
    }
    for name, split in {"train_data": task.train_data, "eval_data": task.eval_data}.items():
        # The split's own digest covers only a sample, and would miss a few corrected labels.
        if isinstance(split, Examples):
            fields[name] = _hash_arrays(split.columns)
    train_data = task.train_data
    if augments and isinstance(train_data, Examples) and train_data.has_preprocess and not train_data.is_random:
        draw = Draw(seed=0, step=0, rows=np.arange(NUM_AUGMENTED), batch_size=NUM_AUGMENTED)
        fields["preprocess"] = _hash_arrays(stack_columns(train_data.read(np.zeros(NUM_AUGMENTED, np.int64), draw)))
    tracer = (
        f"JAX {jax.__version__}, flax {importlib.metadata.version('flax')} and crossover_jax {code_version()} on "
        f"a {jax.devices()[0].device_kind}"
    )
    return {"rows": rows, "tracer": tracer, "fields": fields, "modules": _hash_user_modules()}


def _hash_user_modules() -> dict[str, str]:
    """Hash the source of each imported module that is not part of an installed package, by its name."""
    digests = {}
    for name, module in list(sys.modules.items()):
        file = str(getattr(module, "__dict__", {}).get("__file__"))  # a lazy module would act on `getattr`
        is_installed = file.startswith(LIBRARIES) or "-packages" in file
        if file.endswith(".py") and not is_installed and (path := pathlib.Path(file)).is_file():
            digests[name] = digest(path.read_bytes())
    return digests


def has_edited_modules(before: Fingerprint, now: Fingerprint) -> bool:
    """Return whether a module of the user that both starts have imported has another source."""
    return any(now["modules"].get(name, source) != source for name, source in before.get("modules", {}).items())


def changed_fields(before: Fingerprint, now: Fingerprint) -> list[str]:
    """List the fields of a task whose hashes differ between two fingerprints."""
    return [name for name, value in now["fields"].items() if before["fields"].get(name, value) != value]


def describe_change(name: str, fields: list[str], before: Fingerprint, now: Fingerprint) -> str:
    """Return a sentence about the changed `fields` of the task `name`."""
    listed = ", ".join(f"`{field}`" for field in fields)
    sentence = f"the task {name} differs in {listed} from the one that this run was trained with."
    if before["tracer"] != now["tracer"] and {"init", "loss"} & set(fields):
        sentence += f" The cause may be only that the run had {before['tracer']}, and this is {now['tracer']}."
    return sentence


def hash_function(function: Callable, *arguments: PyTree) -> str:
    """Hash a function's jaxpr and the constants that it closes over."""
    traced = jax.make_jaxpr(function)(*arguments)
    # Remove memory addresses and source locations, which can differ between two starts of the same program.
    text = re.sub(r"0x[0-9a-f]+| at \S+:\d+", "", str(traced))
    return digest(text.encode(), _hash_arrays(list(_constants(traced))).encode())


def _constants(traced: Any) -> Iterator[Any]:
    """Yield the arrays that a jaxpr and those inside it close over. Its text has only their shapes."""
    for constant in getattr(traced, "consts", ()):
        yield constant if isinstance(constant, jax.Array) else np.asarray(constant)
    for equation in getattr(traced, "eqns", ()):
        yield from (np.asarray(operand.val) for operand in equation.invars if np.ndim(getattr(operand, "val", 0)))
        for parameter in equation.params.values():
            for inner in parameter if isinstance(parameter, tuple) else [parameter]:
                yield from _constants(inner)


def _hash_arrays(tree: PyTree) -> str:
    """Hash the numeric leaves that are in this process's memory. Lazy leaves and memory maps are not read."""
    digests = []
    for leaf in jax.tree.leaves(tree):
        if isinstance(leaf, jax.Array) and leaf.is_fully_addressable:
            is_key = jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)
            leaf = np.asarray(jax.random.key_data(leaf) if is_key else leaf)
        if type(leaf) is np.ndarray and not leaf.dtype.hasobject:
            digests.append(digest(np.atleast_1d(leaf)[:: 1 + leaf.nbytes // MOST_BYTES].tobytes()))
    return digest(*map(str.encode, digests))
