"""The source of released versions, from the repository's history."""

import pathlib
import subprocess

import pytest

from tests.released.archives import unpack_archive

ROOT = pathlib.Path(__file__).parents[2]
# Oldest first. `tests/test_last_release.py` runs the documented programs of the last.
COMMITS = {
    "0.6": "334a983",
    "0.7": "e4d6ffea",
    "0.8": "37acfec0",
    "0.9": "20252a97",
    "0.10": "8d136e6b",
    "0.11": "0aa7be51",
    "0.12": "289a2525",
    "0.13": "4e1eba83",
}
LAST = list(COMMITS)[-1]


def unpacked(version, tmp_path_factory, paths=("crossover_jax",)):
    """A folder with that version's package, or with other paths of its tree."""
    archive = tmp_path_factory.mktemp("archive") / "source.tar"
    command = ["git", "archive", f"--output={archive}", COMMITS[version], *paths]
    if subprocess.run(command, cwd=ROOT, capture_output=True).returncode:
        pytest.skip(f"this checkout lacks the commit of version {version}")
    tree = tmp_path_factory.mktemp(version)
    unpack_archive(archive, tree)
    return tree
