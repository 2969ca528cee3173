"""Environments that hold only what some extras install. They are links into the tests' own, so making one is quick."""

import functools
import importlib.metadata
import pathlib
import sysconfig
import tomllib
import venv

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = pathlib.Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OURS = "crossover-jax"


def requirements(name, extra):
    """Return a distribution's requirements with one extra, or with none if `extra` is ""."""
    if name == OURS:  # from the source, since the installed metadata may be older
        texts = PROJECT["optional-dependencies"][extra] if extra else PROJECT["dependencies"]
    else:
        texts = importlib.metadata.requires(name) or []
    parsed = map(Requirement, texts)
    return [wanted for wanted in parsed if wanted.marker is None or wanted.marker.evaluate({"extra": extra})]


def distributions(extras):
    """Return the names of all dependencies that `pip install '.[EXTRAS]'` installs."""
    visited = set()
    waiting = [(OURS, extra) for extra in ("", *extras)]
    while waiting:
        name, extra = waiting.pop()
        if (name, extra) not in visited:
            visited.add((name, extra))
            for wanted in requirements(name, extra):
                waiting += [(canonicalize_name(wanted.name), its_extra) for its_extra in ("", *wanted.extras)]
    return {name for name, _ in visited} - {OURS}


@functools.cache
def locate_installed_files(name):
    """Locate a distribution's packages and loose files. Namespaces such as `google` are shared."""
    distribution = importlib.metadata.distribution(name)
    files = [line.partition(",")[0] for line in distribution.read_text("RECORD").splitlines()]
    folders = {file.rpartition("/")[0] for file in files if file.endswith(("/__init__.py", ".dist-info/METADATA"))}
    outermost = {folder for folder in folders if not any(str(x) in folders for x in pathlib.PurePath(folder).parents)}
    elsewhere = ("../", *(f"{folder}/" for folder in outermost))  # scripts lie outside of site-packages
    loose_files = {file for file in files if not file.startswith(elsewhere) and "__pycache__" not in file}
    return {path: distribution.locate_file(path) for path in outermost | loose_files}


def create_environment(extras, folder):
    """Create an environment with this checkout's package and these extras, and return its interpreter."""
    venv.create(folder, symlinks=True)
    site_packages = pathlib.Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    links = {"crossover_jax": ROOT / "crossover_jax"}
    for name in distributions(extras):
        links |= locate_installed_files(name)
    for path, target in links.items():
        (site_packages / path).parent.mkdir(parents=True, exist_ok=True)
        (site_packages / path).symlink_to(target)
    return folder / "bin" / "python"
