"""Whether the extra `trainer` is installed."""

import importlib.util
import sys

# Packages of the extra that nothing in the core brings along.
PACKAGES = (
    "flax",
    "grain",
    "matplotlib",
    "ml_collections",
    "orbax",
    "tensorboardX",
    "tensorflow_datasets",
    "tqdm",
    "yaml",
)


def missing_trainer(feature: str) -> str | None:
    """What to tell the user if a package of the extra is absent, or the system is one that the trainer cannot use.

    Packages are looked for, not imported: one that is there but broken shows its own traceback later.
    """
    if importlib.util.find_spec("fcntl") is None:  # by which runs and caches are locked
        return f"`{feature}` needs Linux, macOS or WSL, got {sys.platform}: on Windows, run it inside WSL."
    missing = [name for name in PACKAGES if importlib.util.find_spec(name) is None]
    if not missing:
        return None
    return (
        f"`{feature}` needs the extra `trainer` ({missing[0]} is missing): run `pip install '.[trainer]'` in a "
        "clone, or `pip install 'crossover_jax[trainer] @ URL'` with the URL of its wheel or git repository."
    )


def require_trainer(command: str) -> None:
    """Raise `ValueError` with what `missing_trainer` says."""
    if problem := missing_trainer(command):
        raise ValueError(problem)
