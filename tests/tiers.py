"""Which tests each target of the Makefile runs: `pytest --tier=NAME`. Without it, pytest runs what it is given."""

import pathlib

import pytest

ROOT = pathlib.Path(__file__).parents[1]
PARTS = ("library", "islands", "trainer", "tools")  # every test is in one of them
TIERS = ("quick", "rest", *PARTS)


def read_prefixes(name):
    """Return the beginnings of tests' ids that a file beside this one lists."""
    lines = (ROOT / "tests" / name).read_text().splitlines()
    return tuple(line for line in lines if line and not line.startswith("#"))


QUICK = read_prefixes("quick.txt")


def pytest_addoption(parser):
    parser.addoption(
        "--tier", choices=TIERS, help="quick and rest are what CI runs; the others are all tests, in parts"
    )


def pytest_ignore_collect(collection_path, config):
    """Skip files outside the quick tier, since importing them would take a tenth of its time."""
    if config.getoption("tier") == "quick" and collection_path.suffix == ".py":
        path = collection_path.relative_to(ROOT).as_posix()
        if not any(path.startswith(prefix.partition("::")[0]) for prefix in QUICK):
            return True
    return None


def pytest_collection_modifyitems(config, items):
    tier = config.getoption("tier")
    if tier is None:
        return
    config.hook.pytest_deselected(items=[item for item in items if tier not in assign_tiers(item)])
    items[:] = [item for item in items if tier in assign_tiers(item)]
    if tier == "quick" and not config.option.file_or_dir and not config.option.keyword:
        for prefix in QUICK:
            if not any(item.nodeid.startswith(prefix) for item in items):
                raise pytest.UsageError(f"tests/quick.txt must name tests that exist and are not slow, got {prefix}.")


def assign_tiers(item):
    if item.get_closest_marker("tools"):
        return {"tools"}
    path = item.nodeid.partition("::")[0]
    part = "library"
    if "island" in path or "sites" in path or "faults/" in path:
        part = "islands"
    elif any(
        folder in path
        for folder in ("trainer/", "sweeps/", "crossover_jax/finetuning/", "tests/finetuning/", "tests/experiments/")
    ):
        part = "trainer"
    if item.get_closest_marker("slow"):
        return {part}
    return {part, "quick" if item.nodeid.startswith(QUICK) else "rest"}
