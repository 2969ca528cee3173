"""What the launch files and the launcher choose, what they leave to the trainer, and what they pass on."""

import importlib
import itertools
import os
import shlex
import subprocess

import jax
import pytest
from jax._src import compiler
from jax._src import config as jax_config

from crossover_jax.__main__ import COMMANDS
from crossover_jax.trainer import processes
from crossover_jax.trainer.cli.parsing import parse_flags
from crossover_jax.trainer.launch import files, local
from crossover_jax.trainer.launch.flags import find_flag_value
from crossover_jax.trainer.settings.flags import load_flags
from tests.cases import where_installed
from tests.trainer.launchers import (
    ROOT,
    SUBMITTED,
    Pod,
    load_manifests,
    make_stub,
    read_container_environment,
    read_new_calls,
    run_with_stubs,
    write_script,
)

FILES = [name for name in files.available() if name != "Dockerfile"]
MANIFESTS = [name for name in FILES if name.endswith(".yaml")]
ON_GPUS = ["slurm.sbatch", "openmpi.sh", "by_hand.sh"]
CLUSTER = {
    **dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NTASKS_PER_NODE", "SLURM_CPUS_PER_TASK"), "8"),
    **dict.fromkeys(("SLURM_JOB_ID", "SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID", "SLURM_ARRAY_TASK_COUNT"), "1"),
    **{"SLURM_SUBMIT_DIR": ".", "HOSTFILE": "hosts", "HOSTS": "alpha", "JOB_COMPLETION_INDEX": "0"},
    **{"KEYS": "k", "ROSTER": "r", "NAME": "n", "ADDRESS": "a:1"},
}


@pytest.fixture
def stub(tmp_path):
    (tmp_path / "hosts").write_text("alpha\n")
    return make_stub(tmp_path)


def container_of(name):
    spec = load_manifests(name)[-1]["spec"]
    if "replicatedJobs" in spec:
        spec = spec["replicatedJobs"][0]["template"]["spec"]
    [container] = spec["template"]["spec"]["containers"]
    return container


def started(name, stub, *flags, **variables):
    """The trainer's flags, and the variables that reach it on another host."""
    if name == "tpu_pod.sh":
        pod = Pod(stub / f"pod-{len(os.listdir(stub))}", [{}, {}])
        pod("create")
        pod("run", *flags, PYTHON=str(stub / "python"), **variables)
        [(_, words, env), _] = read_new_calls(stub)
    elif name in MANIFESTS:
        container = container_of(name)
        env = CLUSTER | read_container_environment(container) | variables | {"FLAGS": " ".join(flags)}
        [(_, words, env)] = run_with_stubs(stub, [*container["command"], *container["args"]], env)
    else:
        [(_, words, env)] = run_with_stubs(
            stub, ["bash", files.available()[name], *flags], SUBMITTED | CLUSTER | variables
        )
    if name == "by_hand.sh":
        [(_, words, env)] = run_with_stubs(stub, shlex.split(words[-1]), {})
    if name == "openmpi.sh":
        env = {variable: env[variable] for flag, variable in itertools.pairwise(words) if flag == "-x"}
    return words[words.index("crossover_jax") + 2 :], env


@pytest.mark.parametrize("name", FILES)
def test_config_and_batch_of_a_users_own_run_are_left_to_the_trainer(name, stub):
    def chosen(*flags, **variables):
        words, _ = started(name, stub, *flags, **variables)
        assert set(flags) <= set(words)
        return [find_flag_value(words, flag) for flag in ("config", "config.batch_size", "config.eval_batch_size")]

    assert chosen("--model=a/b", "--data=chat.jsonl") == [None, None, None]
    assert chosen("--task", "mine.py:make") == [None, None, None]
    assert chosen(CONFIG="finetune") == chosen("--config=finetune") == ["finetune", None, None]
    assert chosen("--data", "notes", CONFIG="lm", BATCH_SIZE="48") == ["lm", "48", None]
    config, batch_size, _ = chosen("--config.dataset.data_dir=elsewhere")
    assert (config, int(batch_size) % 256) == ("fashion_mnist", 0)
    words, _ = started(name, stub, "--dataset", "cifar10", "--num-workers=3", "--batch_size", "6", "--data_dir=mine")
    is_island = any(word.startswith("--roster") for word in words)
    [command] = [command for command in COMMANDS if command.name == ("island" if is_island else "train")]
    args = parse_flags(command, [word for word in words if word not in ("train", "island")])
    config = load_flags(args.config, args.overrides).config
    assert (config.num_workers, config.batch_size, config.dataset.data_dir, config.dataset.augment) == (
        3,
        6,
        "mine",
        True,
    )


@pytest.mark.parametrize("name", [*ON_GPUS, "jobset.yaml", "indexed_job.yaml"])
def test_the_trainer_may_join_hosts_for_a_large_model(name, stub):
    for workers in ("", "2"):
        words, _ = started(name, stub, "--model=a/b", "--data=chat.jsonl", WORKERS=workers)
        assert find_flag_value(words, "config.num_workers") == (workers or None)


CONFIG_FILES = [
    "model: a/b\ndata: chat.jsonl\n",
    '{"model": "a-b/c", "data": "chat.jsonl"}',
    'task = "mine.py:make"\n',
    'def get_config():\n    config.dataset.data_dir = "photos"\n',
]


@pytest.mark.parametrize(("name", "text"), list(zip(FILES, itertools.cycle(CONFIG_FILES))))
def test_the_data_of_a_config_file_are_not_replaced(name, text, stub):
    (stub / "mine.cfg").write_text(text)
    words, _ = started(name, stub, CONFIG=str(stub / "mine.cfg"))
    assert [find_flag_value(words, flag) for flag in ("config.dataset.data_dir", "config.batch_size")] == [None, None]


def test_the_papers_configs_keep_the_shared_data_and_the_batch_of_the_cluster(stub):
    configs = sorted(ROOT.glob("experiments/configs/imagenet*.py"))
    assert configs
    for config in configs:
        words, _ = started("slurm.sbatch", stub, CONFIG=str(config))
        assert {"--config.dataset.data_dir=/shared/data", "--config.batch_size=2048"} <= set(words)


@pytest.mark.parametrize("name", ON_GPUS)
def test_the_users_variables_reach_every_host(name, stub):
    mine = {"NCCL_DEBUG": "INFO", "JAX_COMPILATION_CACHE_DIR": "/my cache", "HF_HOME": "/models"}
    _, env = started(name, stub, XLA_FLAGS="--xla_gpu_autotune_level=0", **mine)
    assert env["XLA_FLAGS"] == "--xla_gpu_enable_latency_hiding_scheduler=true --xla_gpu_autotune_level=0"
    assert env.items() >= mine.items()


@pytest.mark.parametrize("name", [*ON_GPUS, "jobset.yaml", "indexed_job.yaml"])
def test_a_hang_ends_after_two_hours_unless_the_user_has_chosen(name, stub):
    assert started(name, stub)[1]["CROSSOVER_JAX_WATCHDOG"] == "7200"
    assert started(name, stub, CROSSOVER_JAX_WATCHDOG="0")[1]["CROSSOVER_JAX_WATCHDOG"] == "0"


@pytest.mark.parametrize("name", where_installed([*ON_GPUS, "islands.sbatch"]))
def test_models_are_kept_in_a_shared_folder_and_neither_a_login_nor_a_cache_is_lost(name, stub):
    _, env = started(name, stub, HOME=str(stub))
    assert (env["HF_HOME"], env["HF_TOKEN_PATH"]) == ("/shared/huggingface", f"{stub}/.cache/huggingface/token")
    assert "HF_HOME" not in started(name, stub, HOME=str(stub), SHARED="gs://bucket")[1]
    (stub / ".cache/huggingface/hub").mkdir(parents=True)
    assert "HF_HOME" not in started(name, stub, HOME=str(stub))[1]


@pytest.mark.parametrize("name", MANIFESTS)
def test_pods_keep_models_on_their_volume_and_take_a_token_if_there_is_one(name):
    container = container_of(name)
    volume = os.path.dirname(read_container_environment(container)["HF_HOME"])
    assert {"name": "shared", "mountPath": volume} in container["volumeMounts"]
    secret = {"secretKeyRef": {"name": "huggingface", "key": "token", "optional": True}}
    assert {"name": "HF_TOKEN", "valueFrom": secret} in container["env"]


def test_the_token_is_in_no_command_line(stub):
    assert started("openmpi.sh", stub, HF_TOKEN="made-up")[1]["HF_TOKEN"] == "made-up"
    write_script(stub / "bin/ssh", '#!/bin/bash\necho "$@" >> lines\nexec env -i bash --norc -c "${@: -1}"\n')
    env = {"PATH": f"{stub}/bin:/usr/bin:/bin", "PYTHON": str(stub / "python"), "HF_TOKEN": "made-up"}
    subprocess.run(["bash", files.TEMPLATES / "by_hand.sh"], env=SUBMITTED | CLUSTER | env, cwd=stub, check=True)
    [(_, _, env)] = read_new_calls(stub)
    token = stub / os.path.basename(env["HF_TOKEN_PATH"])
    assert (token.read_text(), token.stat().st_mode & 0o777) == ("made-up\n", 0o600)
    assert "made-up" not in (stub / "lines").read_text()


@pytest.mark.parametrize(("folder", "is_used"), [("gs://bucket/jax-cache", False), ("/shared/jax-cache", True)])
def test_xla_is_given_no_cache_in_a_bucket(folder, is_used):
    before = jax.config.jax_persistent_cache_enable_xla_caches
    try:
        with jax_config.compilation_cache_dir(folder), jax_config.enable_compilation_cache(True):
            processes.join(distributed="no")
            options = compiler.get_compile_options(1, 1)  # nothing is compiled, so the folder is not opened
    finally:
        jax.config.update("jax_persistent_cache_enable_xla_caches", before)
    assert bool(options.executable_build_options.debug_options.xla_gpu_per_fusion_autotune_cache_dir) == is_used


def test_the_launcher_says_what_it_starts_and_that_accelerators_stay_idle(tmp_path, monkeypatch, capsys):
    assert importlib.import_module("crossover_jax.trainer.processes.join").ACCELERATORS == local.ACCELERATORS
    monkeypatch.setattr(local, "ACCELERATORS", (f"{tmp_path}/nvidia*",))
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1}, raising=False)
    assert local.main(["--processes=4", "--", f"--workdir={tmp_path}"], program=["true"]) == 0
    first, advice = capsys.readouterr().out.splitlines()
    assert first == "launch: starting 4 processes with 4 virtual CPU devices each: 16 devices on 2 cores"
    assert advice.endswith("--devices-per-process=1")

    (tmp_path / "nvidia0").touch()
    assert (
        local.main(["--processes=1", "--devices-per-process=1", "--", f"--workdir={tmp_path}"], program=["true"]) == 0
    )
    _, warning = capsys.readouterr().out.splitlines()
    assert "accelerators stay idle" in warning


def test_by_hand_names_no_shared_folder_unless_there_is_one(stub):
    words, env = started("by_hand.sh", stub, "--model=a/b", "--data=text", SHARED="", WORKDIR="")
    assert find_flag_value(words, "workdir").startswith("runs/")
    assert find_flag_value(words, "config.dataset.data_dir") is None
    assert not env.keys() & {"JAX_COMPILATION_CACHE_DIR", "HF_HOME"}
