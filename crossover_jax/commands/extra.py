"""Checks that the optional dependencies of the extra `trainer` are installed."""

import contextlib
import importlib.metadata
import importlib.util
import re
import sys

# The extra's packages that the core library's dependencies do not install.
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
JAX_BOUND = (0, 12, 2)  # the first JAX version that the extra excludes, as in pyproject.toml
LAST_FLAX_WITH_BOUND = (0, 12, 12)  # Flax up to this version cannot be imported with such a JAX


def missing_trainer(feature: str) -> str | None:
    """Return an error message if the trainer lacks a package or cannot run on this system or JAX, else None.

    Packages are located, not imported. One that is installed but broken shows its own traceback later.
    """
    if importlib.util.find_spec("fcntl") is None:  # needed to lock runs and caches
        return f"`{feature}` needs Linux, macOS or WSL, got {sys.platform}: on Windows, run it inside WSL."
    missing = [name for name in PACKAGES if importlib.util.find_spec(name) is None]
    if not missing:
        return _jax_too_new(feature)
    return (
        f"`{feature}` needs the extra `trainer` ({missing[0]} is missing): run `pip install '.[trainer]'` in a "
        "clone, or `pip install 'crossover_jax[trainer] @ URL'` with the URL of its wheel or git repository."
    )


def require_trainer(command: str) -> None:
    """Raise `ValueError` if the trainer's dependencies are missing or unusable."""
    if problem := missing_trainer(command):
        raise ValueError(problem)


def parse_version(version: str) -> tuple[int, ...]:
    """Parse a version string into a tuple of up to three numbers, for comparisons.

    >>> parse_version("2.26.2.post1")
    (2, 26, 2)
    """
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def _jax_too_new(feature: str) -> str | None:
    """Return an error message if the installed JAX is too new for the installed Flax, else None.

    pip upgrades JAX past the extra's bound, with only a warning.
    """
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        jax, flax = map(importlib.metadata.version, ("jax", "flax"))
        if parse_version(jax) >= JAX_BOUND and parse_version(flax) <= LAST_FLAX_WITH_BOUND:
            bound = "<" + ".".join(map(str, JAX_BOUND))
            return (
                f"`{feature}` needs jax{bound} to import Flax {flax}, got {jax}: run `pip install 'jax{bound}'`, with "
                "the extra of your devices, such as jax[cuda12] or jax[tpu]."
            )
    return None
