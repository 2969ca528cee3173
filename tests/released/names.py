"""Lists what a release offers. Run it once, with that release on the path, and never edit what it writes.

    PYTHONPATH=/tmp/0.12 python -P tests/released/names.py 0.12

`surface_VERSION.txt` has the library's names and signatures. `trainer_VERSION.json` has the trainer's names, the
flags of each command, and the config keys with their defaults.
"""

import ast
import importlib
import inspect
import json
import pathlib
import pkgutil
import sys

from crossover_jax import trainer
from crossover_jax.__main__ import COMMANDS
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.settings.checks import as_json

HERE = pathlib.Path(__file__).parent
PACKAGES = ["crossover_jax", "crossover_jax.topology", "crossover_jax.islands"]
# What pages and examples reach by the path of its module.
DOCUMENTED_IN_LIBRARY = {
    "crossover_jax.compiled": "traffic",
    "crossover_jax.costs.traced": "wire_bytes",
    "crossover_jax.gpus": "OPTIONS compiler_options",
    "crossover_jax.plan": "Link gossip_seconds groups recommend",
    "crossover_jax.topology.tables": "Table",
    "crossover_jax.traced": "trace_worker wire_bytes",
}
DOCUMENTED_IN_TRAINER = {
    "crossover_jax.trainer.configs.lm": "get_config",
    "crossover_jax.trainer.task": "Loss Task Variables",
    "crossover_jax.trainer.tasks.images": "classify",
    "crossover_jax.trainer.tasks.language": "next_token_loss",
    "crossover_jax.trainer.tasks.nnx": "nnx_task",
}


class Source(str):
    __repr__ = str.__str__


def literal_or_dots(value):
    try:
        ast.literal_eval(repr(value))
    except (ValueError, SyntaxError):
        return Source("...")
    return value


def parameters_of(function):
    """As in its definition, without annotations. Empty for what has no signature."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return ""
    parameters = [
        p.replace(annotation=p.empty, default=p.empty if p.default is p.empty else literal_or_dots(p.default))
        for p in signature.parameters.values()
    ]
    return str(inspect.Signature(parameters))


def entries(module, names):
    """Lines `module:name(parameters)`, also for the public attributes of classes."""
    for name in names:
        value = pkgutil.resolve_name(f"{module}.{name}")
        is_ours = getattr(value, "__module__", "crossover_jax").startswith("crossover_jax")
        yield f"{module}:{name}{parameters_of(value) if is_ours else ''}"
        if inspect.isclass(value) and is_ours:
            for attribute in vars(value):
                if not attribute.startswith("_"):
                    member = getattr(value, attribute)
                    yield f"{module}:{name}.{attribute}{parameters_of(member) if inspect.isroutine(member) else ''}"


def exported(package):
    values = vars(importlib.import_module(package))
    public = {name: value for name, value in values.items() if not name.startswith("_") and callable(value)}
    return sorted(name for name, value in public.items() if value.__module__.startswith("crossover_jax"))


def main(version):
    library = {package: exported(package) for package in PACKAGES}
    library |= {module: names.split() for module, names in DOCUMENTED_IN_LIBRARY.items()}
    lines = [entry for module, names in library.items() for entry in entries(module, names)]
    (HERE / f"surface_{version}.txt").write_text("\n".join(lines) + "\n")

    of_trainer = {"crossover_jax.trainer": sorted(trainer.__all__)}
    of_trainer |= {module: names.split() for module, names in DOCUMENTED_IN_TRAINER.items()}
    offered = {
        "names": [entry for module, names in of_trainer.items() for entry in entries(module, names)],
        "documented_modules": sorted([*library, *of_trainer]),
        "flags": {command.name: " ".join(flag.name for flag in command.flags) for command in COMMANDS},
        "config": as_json(default.get_config()),
    }
    (HERE / f"trainer_{version}.json").write_text(json.dumps(offered, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])
