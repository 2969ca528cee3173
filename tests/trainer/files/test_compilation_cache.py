"""The default compilation cache, by JAX's own count of hits."""

import fcntl
import os

import filelock
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.files import compilation_cache as module
from crossover_jax.trainer.run import Options, Run
from tests.trainer.files.test_without_locks import missing

pytestmark = pytest.mark.filterwarnings("error:Error .* persistent compilation cache")
X = np.linspace(0, 1, 64, dtype=np.float32)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "home"))
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    monkeypatch.setitem(module.DEFAULTS, "jax_persistent_cache_min_compile_time_secs", (1.0, 0.0))
    options = {
        name: value
        for name, value in jax.config.values.items()
        if name in (module.DIRECTORY_OPTION, module.ENABLE_OPTION)
    }
    jax.config.update(module.ENABLE_OPTION, True)  # a command that ran in this process has turned it off
    yield tmp_path / "home"
    for name, value in options.items():
        jax.config.update(name, value)


def compute(factor=3.0):
    """The bits of a newly made program's result, and whether it came from the cache."""
    events = []

    def listen(event, **_):
        events.append(event)

    jax.monitoring.register_event_listener(listen)
    try:
        result = np.asarray(jax.jit(lambda x: jnp.sin(factor * x))(X))
    finally:
        jax.monitoring.unregister_event_listener(listen)
    np.testing.assert_allclose(result, np.sin(factor * X), atol=1e-5)
    return result.tobytes(), "/jax/compilation_cache/cache_hits" in events


def start(factor=3.0):
    with Run(default.get_config(), Options()):
        return compute(factor)


def test_a_second_run_loads_its_program_and_the_caller_keeps_its_options(home):
    options = dict(jax.config.values)
    bits, _ = compute()
    assert [start(), start(), compute()] == [(bits, False), (bits, True), (bits, False)]
    assert jax.config.values == options
    assert [folder.stat().st_mode & 0o777 for folder in home.iterdir()] == [0o700]


def test_a_file_system_without_locks_keeps_programs(monkeypatch):
    monkeypatch.setattr(fcntl, "flock", missing)
    bits, _ = compute()
    assert [start(), start()] == [(bits, False), (bits, True)]


def test_an_entry_that_another_host_is_still_writing_is_compiled(home):
    bits, _ = start()
    with Run(default.get_config(), Options()):
        os.truncate(*home.rglob("*-cache"), 300)
        with pytest.warns(UserWarning, match="Error reading"):
            assert compute() == (bits, False)


def test_what_set_up_has_compiled_outlives_a_kill(tmp_path):
    with Run(default.get_config(), Options()) as run:
        with run.setting_up(tmp_path / "run"):
            bits, _ = compute()
        module._open_folder()  # as the next start does
        assert compute() == (bits, True)


@pytest.mark.parametrize(
    ("kind", "damage"),
    [
        ("cache", lambda path: os.truncate(path, 100)),
        ("cache", lambda path: path.write_bytes(path.read_bytes()[::-1])),
        ("cache", os.remove),
        ("atime", os.remove),
        ("crc32", os.remove),
    ],
)
def test_a_damaged_entry_is_compiled_once_more(home, kind, damage):
    bits, _ = start()
    damage(*home.rglob(f"*-{kind}"))
    assert [start(), start()] == [(bits, False), (bits, True)]


@pytest.mark.parametrize("bound", ["bytes", "entries"])
def test_the_least_recently_used_entry_makes_room(home, bound, monkeypatch):
    start(2.0)
    (entry,) = home.rglob("*-cache")
    if bound == "entries":
        monkeypatch.setattr(module, "MAX_ENTRIES", 2)
    else:
        monkeypatch.setitem(module.DEFAULTS, "jax_compilation_cache_max_size", (-1, int(2.5 * entry.stat().st_size)))
    assert [start(factor)[1] for factor in (3.0, 2.0, 4.0, 2.0, 3.0)] == [False, True, False, True, False]


@pytest.mark.parametrize("obstacle", ["a file", "open folder", "open parent", "held lock"])
def test_a_folder_that_cannot_be_used_or_trusted_is_named_and_left_alone(home, obstacle, monkeypatch, capsys):
    bits, _ = start()
    (entry,) = home.rglob("*-cache")
    lock = filelock.FileLock(entry.with_name(".lockfile"))
    if obstacle == "a file":
        monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(entry))
    elif obstacle == "held lock":
        monkeypatch.setattr(module, "LOCK_SECONDS", 0)
        lock.acquire()
    else:
        (home if obstacle == "open parent" else entry.parent).chmod(0o777)
    assert start() == (bits, False)
    lock.release()
    assert "compiled programs are not kept" in capsys.readouterr().out


def test_another_processor_has_its_own_entries(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "CPU_INFO", tmp_path / "cpuinfo")
    hits = []
    for megahertz, flags in enumerate(["avx2 avx512f", "avx2", "avx2 avx512f"]):
        module.CPU_INFO.write_text(f"cpu MHz\t: {megahertz}\nflags\t: {flags}\n")
        hits.append(start()[1])
    assert hits == [False, False, True]


@pytest.mark.parametrize("count", ["device_count", "process_count"])
def test_several_cpu_devices_or_processes_get_none(home, count, monkeypatch):
    monkeypatch.setattr(jax, count, lambda: 2)
    with Run(default.get_config(), Options()):
        compute()
    assert not home.exists()
    assert jax.config.values[module.ENABLE_OPTION]


@pytest.mark.parametrize("option", [module.DIRECTORY_OPTION, module.ENABLE_OPTION])
def test_the_user_s_own_setting_wins(home, tmp_path, option):
    jax.config.update(option, str(tmp_path / "mine") if option == module.DIRECTORY_OPTION else False)
    options = dict(jax.config.values)
    with Run(default.get_config(), Options()):
        assert jax.config.values == options
    assert not home.exists()
