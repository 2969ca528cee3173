"""64 virtual CPU devices for every test and doctest; operands of different ranks are an error; cheap compilation."""

import collections
import gc
import importlib.util
import os
import pathlib

os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("ALLOW_MULTIPLE_LIBTPU_LOAD", "1")  # tests that compile for TPUs run in several processes at once
os.environ.setdefault("OMP_NUM_THREADS", "1")  # the threads of PyTorch, an oracle, spin where other tests use the cores

import hypothesis
import jax
import pytest
from jax.experimental import topologies
from jaxtyping import install_import_hook

from tests.cases import thin_out_products
from tests.executables import cache_executables, wrap_compiler

pytest_plugins = ["tests.tiers", "tests.slowest_files", "tests.turns", "tests.missing_extension"]

jax.config.update("jax_num_cpu_devices", 64)
jax.config.update("jax_numpy_rank_promotion", "raise")

# Runs that import the same modules draw the same examples, and none is timed.
hypothesis.settings.register_profile(
    "seeded", derandomize=True, database=None, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("seeded")

# LLVM takes most of a test's time, and most tests do not depend on its optimizations: without them, testing an
# algorithm's contract takes half the time. Tests of bits, memory, a schedule or many rounds have the marker
# `full_compilation`, and JAX_DISABLE_MOST_OPTIMIZATIONS=0 gives it to all. Processes that a test starts compile as it
# does, except those of `tools`, which must keep their pace.
CHEAP = "JAX_DISABLE_MOST_OPTIMIZATIONS" not in os.environ
TRACEBACK_FRAMES = jax.config.jax_traceback_in_locations_limit


def compile_cheaply(cheap):
    jax.config.update("jax_disable_most_optimizations", cheap)
    # Noting each operation's place in the source takes a tenth of the time.
    jax.config.update("jax_traceback_in_locations_limit", 0 if cheap else TRACEBACK_FRAMES)


compile_cheaply(CHEAP)

# Two thirds of the rest is XLA's setup for each fusion and for each of 32 parts, into which it splits even a small
# program. Without both, a step of three layers compiles in a quarter of the time, to the same collectives.
QUICKLY = {"xla_cpu_parallel_codegen_split_count": 1}
if jax.__version_info__ < (0, 11):  # later jaxlibs have no other emitters
    QUICKLY["xla_cpu_use_fusion_emitters"] = False


def with_quick_options(options_of_jax):
    def compile_options(*args, env_options_overrides=None, backend=None, **kwargs):
        if jax.config.read("jax_disable_most_optimizations") and backend is not None and backend.platform == "cpu":
            env_options_overrides = QUICKLY | dict(env_options_overrides or {})
        return options_of_jax(*args, env_options_overrides=env_options_overrides, backend=backend, **kwargs)

    return compile_options


if not wrap_compiler("get_compile_options", with_quick_options):
    QUICKLY.clear()  # children must compile as this process does
wrap_compiler("backend_compile_and_load", cache_executables)


XLA_FLAGS = os.environ.get("XLA_FLAGS", "")


def let_children_compile_cheaply(cheap):
    jax.block_until_ready(jax.numpy.zeros(1))  # now this process has read its own XLA_FLAGS
    flags = [f"--{name}={value}".lower() for name, value in QUICKLY.items()] if cheap else []
    os.environ["XLA_FLAGS"] = " ".join([*XLA_FLAGS.split(), *flags])
    os.environ["JAX_DISABLE_MOST_OPTIMIZATIONS"] = str(int(cheap))


@pytest.fixture(scope="session", autouse=True)
def _cache_outside_home(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path_factory.mktemp("cache")))
        patch.setenv("TFDS_DATA_DIR", str(tmp_path_factory.mktemp("tensorflow_datasets")))
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))  # which code has been trained with
        yield


@pytest.fixture(scope="module", autouse=True)
def _own_trusted_code(tmp_path_factory):
    """Keep a test from passing only because another file has trained with the same code before."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture
def compiled_alike():
    """Processes that the test starts compile as this one does, to the same bits, even in a test of `tools`."""
    let_children_compile_cheaply(jax.config.read("jax_disable_most_optimizations"))


# Annotated shapes are checked at every call. Modules without them are left out: there the checks of plain types would
# take half of the time of all tests.
ROOT = pathlib.Path(__file__).parent
library = [
    path
    for path in ROOT.glob("crossover_jax/**/*.py")
    if not {"trainer", "sweeps", "finetuning"} & set(path.relative_to(ROOT).parts)
]
annotated = [path for path in library if "from jaxtyping import" in path.read_text()]
install_import_hook([".".join(path.relative_to(ROOT).with_suffix("").parts) for path in annotated], "beartype.beartype")

# These only forward to modules whose own files are collected.
collect_ignore = ["experiments/train.py", *(path for path in ROOT.glob("experiments/*/*") if path.is_symlink())]
# Programs without doctests, which import optional packages.
collect_ignore += ["benchmarks/task_data.py", "experiments/recipes/in_torch.py", "tests/trainer/launch/ray_driver.py"]
collect_ignore += ["benchmarks/race/in_torch.py", "benchmarks/spot/in_torchft.py"]

# Compiling for TPUs needs libtpu, which not every platform or package index has.
HAS_LIBTPU = importlib.util.find_spec("libtpu") is not None
topology_of_jax = topologies.get_topology_desc


def get_topology_desc(topology_name="", platform=None, **kwargs):
    if platform == "tpu" and not HAS_LIBTPU:
        pytest.skip("compiles for TPUs: pip install -e '.[preflight]'")
    return topology_of_jax(topology_name, platform, **kwargs)


topologies.get_topology_desc = get_topology_desc


WITH_TRAINER = ("trainer", "islands/trainer", "sweeps", "finetuning")  # the folders of tests that take longest


def pytest_configure(config):
    config.option.loadscopereorder = False  # pytest-xdist would sort files by their number of tests


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items):
    """Mark repeats, and put long files first, so that the processes of pytest-xdist end together."""
    thin_out_products(items)
    with_tools = {item.path for item in items if item.get_closest_marker("tools")}

    def rank(item):
        if item.path in with_tools:
            return 0
        if any(item.path.is_relative_to(ROOT / "tests" / folder) for folder in WITH_TRAINER):
            return 1
        if item.path.is_relative_to(ROOT / "tests"):
            return 2
        return 3  # doctests

    items.sort(key=rank)


def pytest_terminal_summary(terminalreporter):
    """End by saying what was skipped, and why."""
    reasons = collections.Counter()
    for report in terminalreporter.stats.get("skipped", []):
        _, _, reason = report.longrepr
        reasons[reason.removeprefix("Skipped: ")] += 1
    if reasons:
        terminalreporter.section("skipped, and so not tested", yellow=True)
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count:4} {reason}", yellow=True)
    if not HAS_LIBTPU:
        terminalreporter.write_line("libtpu is missing: nothing was compiled for TPUs", yellow=True)


# Tracing makes hundreds of thousands of objects that live as long as their program: collect garbage less often.
gc.set_threshold(100_000, 20, 50)


@pytest.hookimpl(tryfirst=True)  # before the fixtures: a module's fixtures are made only once
def pytest_runtest_setup(item):
    cheap = CHEAP and item.get_closest_marker("full_compilation") is None
    if CHEAP and jax.config.read("jax_disable_most_optimizations") != cheap:
        compile_cheaply(cheap)
        jax.clear_caches()  # drop what was compiled the other way, such as initialization
    let_children_compile_cheaply(cheap and item.get_closest_marker("tools") is None)
    if item.get_closest_marker("gpus"):
        from tests.gpus import load_compiler  # it imports the library, which must follow the import hook

        load_compiler()
