"""The source of released versions, from the repository's history."""

import io
import pathlib
import subprocess
import tarfile

import pytest

ROOT = pathlib.Path(__file__).parents[2]
COMMITS = {"0.6": "334a983", "0.7": "e4d6ffea"}  # of the versions that today's follows bit for bit


def unpacked(version, tmp_path_factory):
    """A folder with that version's package."""
    archive = subprocess.run(["git", "archive", COMMITS[version], "crossover_jax"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the commit of version {version}")
    tree = tmp_path_factory.mktemp(version)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(tree, filter="data")
    return tree
