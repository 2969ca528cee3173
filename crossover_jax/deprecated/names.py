"""Keeps the library's moved and renamed functions and classes available under their old names."""

import dis
import functools
import importlib
import pkgutil
from types import ModuleType
from typing import Any

from crossover_jax._base.checks import find_caller_frame
from crossover_jax.deprecated import advice, library_modules, modules, old_modules, warn

PACKAGE = "crossover_jax"
IN_TOPOLOGY = (
    "Pool balanced base complete cycle derangements exponential hypercube latin pull ring rotate sample shuffle stream "
    "symmetric"
)

# Module -> old name -> current path. Paths are relative to the package, and "" is the package itself.
MOVED = {
    "": {
        "average_grads": "allreduce_sgd",
        "check_counters": "deprecated.functions.check_counters",
        "mean": "mean_over_workers",
        "mix_all": "mix_with_momentum",
        "worker": "one_worker",
        **{name: f"topology.{name}" for name in IN_TOPOLOGY.split()},
    },
    "algorithms": {
        "average_grads": "allreduce_sgd",
        "mix_all": "mix_with_momentum",
    },
    "cuts": {"widened": "_base.leaves.widened"},
    "mixing": {"vary": "_base.axes.vary"},
    "plan": {
        "Fit": "costs.calibration.Fit",
        "MEASURED": "costs.calibration.MEASURED",
        "UNITS": "costs.calibration.UNITS",
        "as_table": "_base.text_tables.as_table",
        "bits_per_second": "costs.calibration.bits_per_second",
        "fit": "costs.calibration.fit",
        "read": "costs.calibration.read",
    },
    "compiled": {
        "operations": "costs.traced.operations",
        "wire_bytes": "costs.traced.wire_bytes",
    },
    "presets": {"pool_size": "deprecated.functions.pool_size"},
    "push_sum": {
        "push_weights": "deprecated.functions.push_weights",
        "unbias": "deprecated.functions.unbias",
    },
    "resize": {"check_counters": "deprecated.functions.check_counters"},
    "topology.pool": {"at_least": "_base.checks.at_least"},
    "wire": {
        "decode": "deprecated.functions.decode",
        "encode": "deprecated.functions.encode",
        "is_narrower": "deprecated.functions.is_narrower",
        "said": "deprecated.functions.said",
    },
    "workers": {
        "abstract_copies": "abstract_copies",
        "copies": "copies",
        "from_local": "from_local",
        "local_part": "local_part",
        "mean": "mean_over_workers",
        "worker": "one_worker",
    },
}
# Other names that earlier releases imported in `__init__`, and so exposed as attributes and through `import *`.
IMPORTED = {
    "forms": f"{PACKAGE}.forms",
    "inner": f"{PACKAGE}.inner",
    "sys": "sys",
    "Any": "typing:Any",
}
NEW_FOLDERS = ("backends", "costs", "exchange")  # left out of `import *`, where they could shadow a user's names


def install() -> None:
    """Install the hooks that resolve deprecated names. The package's `__init__` calls this last."""
    package = _module("")
    package.__path__.extend(old_modules.__path__)
    library_modules.install()
    modules.install(PACKAGE)
    setattr(advice.Advice, "__getattr__", advice.setting_from_code)  # noqa: B010 (the class does not declare it)
    # Without `__all__`, `import *` would miss the names that only `__getattr__` knows.
    public = [name for name in vars(package) if not name.startswith("_") and name not in NEW_FOLDERS]
    vars(package)["__all__"] = sorted({*public, *MOVED[""], *IMPORTED})
    for path in MOVED:
        vars(_module(path))["__getattr__"] = functools.partial(_old_name, path)


def _old_name(path: str, name: str) -> Any:
    """Resolve a deprecated attribute of a module to its replacement, as the module's `__getattr__`."""
    module = _module(path).__name__
    if module == PACKAGE and name in IMPORTED:
        return pkgutil.resolve_name(IMPORTED[name])
    if name not in MOVED[path]:
        if path in library_modules.REPLACED and name in (names := vars(_module(library_modules.REPLACED[path]))):
            return names[name]
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    new = MOVED[path][name]
    if new.startswith("deprecated."):
        message = f"`{module}.{name}` is of version 0.1: it stays, but the library has no use for it."
    else:
        message = f"`{module}.{name}` is the name of version 0.1: use `{PACKAGE}.{new}`."
    if not _is_star_import():
        warn(message)
    new_module, _, new_name = new.rpartition(".")
    return getattr(_module(new_module), new_name)


def _is_star_import() -> bool:
    """Return whether the caller runs `from ... import *`, which asks for every old name but may use none."""
    frame, _ = find_caller_frame()
    upcoming = [op for op in dis.get_instructions(frame.f_code) if op.offset >= frame.f_lasti]
    # The statement is two instructions. The second is an operation in Python 3.11, and an intrinsic function later.
    return any("IMPORT_STAR" in (op.opname + op.argrepr) for op in upcoming[:2])


def _module(path: str) -> ModuleType:
    """Import a module by its path within this package."""
    return importlib.import_module(f"{PACKAGE}.{path}" if path else PACKAGE)
