"""The launch files, run with stand-ins for srun, scontrol, mpirun, ssh and gcloud: what each process is started with,
and what JAX's own detection makes of it."""

import importlib
import inspect
import itertools
import json
import operator
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from typing import NamedTuple

import jaxlib.version
import pytest

from crossover_jax.commands import training
from crossover_jax.commands.parser import parse
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.launch import failures, files
from crossover_jax.trainer.settings.checks import check_settings
from tests.cases import where_installed
from tests.trainer.launchers import (
    CACHE,
    ROOT,
    SUBMITTED,
    Pod,
    extract_train_arguments,
    load_manifests,
    make_stub,
    parse_flag_values,
    read_container_environment,
    read_new_calls,
    read_sbatch_options,
    run_with_stubs,
    slurm_calls,
    write_script,
)

pytestmark = pytest.mark.tools
LAUNCH = files.available()
SHELL = where_installed(["slurm.sbatch", "openmpi.sh", "by_hand.sh", "tpu_pod.sh", "islands.sbatch", "spot.sh"])
YAML = ["indexed_job.yaml", "jobset.yaml", "jobset_tpu.yaml"]
TEXT = "\n".join(LAUNCH[name].read_text() for name in files.available())  # comments too: they recommend flags


class Process(NamedTuple):
    args: list[str]  # of `train`
    env: dict[str, str]


@pytest.fixture(scope="module")
def stub(tmp_path_factory):
    return make_stub(tmp_path_factory.mktemp("bin"))


# What each launcher starts


def slurm(stub):
    [(name, args, env)] = slurm_calls(stub)
    assert name == "srun"
    asked = read_sbatch_options()
    nodes, tasks = int(asked["nodes"]), int(asked["ntasks-per-node"])
    assert asked["gpus-per-node"] == asked["ntasks-per-node"]
    first = next(i for i, arg in enumerate(args) if not arg.startswith("-"))
    assert "--distribution=block" in args[:first]  # so that task 0 is on the first node
    step = {"SLURM_STEP_NODELIST": f"node[001-{nodes:03}]", "SLURM_NTASKS": str(nodes * tasks)}
    step |= {"SLURM_STEP_NUM_TASKS": str(nodes * tasks), "SLURM_STEP_NUM_NODES": str(nodes)}
    return [
        Process(
            extract_train_arguments(args[first:]),
            env | step | {"SLURM_PROCID": str(i), "SLURM_LOCALID": str(i % tasks)},
        )
        for i in range(nodes * tasks)
    ]


def openmpi(stub, *, version=4):
    hosts = stub / "hosts"
    hosts.write_text("# three hosts\nalpha slots=8\nbeta slots=8\ngamma slots=8\n")
    env = SUBMITTED | {"HOSTFILE": str(hosts), "GPUS": "8"}
    [(name, args, env)] = run_with_stubs(stub, ["bash", LAUNCH["openmpi.sh"]], env)
    assert name == "mpirun"
    first = args.index("bash")
    options, command = args[:first], args[first:]
    size, each = int(options[options.index("-np") + 1]), int(re.search(r"ppr:(\d+):node", " ".join(options))[1])
    exported = {name: env[name] for flag, name in itertools.pairwise(options) if flag == "-x"}
    found = []
    for i in range(size):
        rank = {"OMPI_COMM_WORLD_SIZE": str(size), "OMPI_COMM_WORLD_RANK": str(i)}
        rank |= {"OMPI_COMM_WORLD_LOCAL_RANK": str(i % each)}
        if version == 4:  # it also passes the address of mpirun's host, which is not that of process 0
            rank["OMPI_MCA_orte_hnp_uri"] = "1531576320.0;tcp://10.96.0.1:34911"
        [(name, args, env)] = run_with_stubs(stub, command, exported | rank)
        found.append(Process(extract_train_arguments([name, *args]), env))
    return found


def by_hand(stub):
    called = run_with_stubs(stub, ["bash", LAUNCH["by_hand.sh"]], SUBMITTED | {"HOSTS": "alpha beta gamma"})
    assert {name for name, _, _ in called} == {"ssh"}
    found = []
    for _, [flag, host, command], _ in sorted(called, key=lambda call: call[1][1]):
        assert (flag, host) == ("-tt", ["alpha", "beta", "gamma"][len(found)])
        *env, folder = shlex.split(command)[:3]  # as the shell of the other host does
        assert (env, folder) == (["env", "-C"], str(stub))
        rest = shlex.split(command)[3:]
        variables = [x for x in rest if re.match(r"\w+=", x)]
        found.append(Process(extract_train_arguments(rest[len(variables) :]), dict(x.split("=", 1) for x in variables)))
    return found


def tpu_pod(stub, *, slices=3):
    pod = Pod(pathlib.Path(tempfile.mkdtemp(dir=stub)), [{}] * 64 * slices, SLICES=str(slices), HOSTS="")
    pod("create")
    pod("run", PYTHON=str(stub / "python"), **SUBMITTED)
    (name, args, env), *others = read_new_calls(stub)
    assert [words for _, words, _ in others] == [args] * (64 * slices - 1)
    metadata = {"worker-network-endpoints": ",".join(f"::10.0.0.{i}" for i in range(64))}
    megascale = "MEGASCALE_COORDINATOR_ADDRESS: '10.0.0.0'\nMEGASCALE_NUM_SLICES: '{}'\nMEGASCALE_SLICE_ID: '{}'"
    return [
        Process(
            extract_train_arguments([name, *args]),
            env
            | {
                "TEST_METADATA": json.dumps(
                    metadata
                    | {
                        "agent-worker-number": str(i),
                        "tpu-env": megascale.format(slices, s) if slices > 1 else "A: 'b'",
                    }
                )
            },
        )
        for s in range(slices)
        for i in range(64)
    ]


def pods(file):
    """`(index of the replica, index in the job, container)` of every pod."""
    spec = load_manifests(file)[-1]["spec"]
    for job in spec.get("replicatedJobs", [{"replicas": 1, "template": {"spec": spec}}]):
        inner = job["template"]["spec"]
        [container] = inner["template"]["spec"]["containers"]
        for replica in range(job["replicas"]):
            yield from ((replica, i, container) for i in range(inner["completions"]))


def kubernetes(stub, file, env_of=lambda replica, i: {}):
    found = []
    for replica, i, container in pods(file):
        env = read_container_environment(container)
        env |= {"JOB_COMPLETION_INDEX": str(i), "KUBERNETES_SERVICE_HOST": "10.0.0.1"} | env_of(replica, i)
        command = [*container["command"], *container["args"]]
        if not found or "process_id" in " ".join(command):  # all pods of a TPU slice run the same command
            [(name, args, _)] = run_with_stubs(stub, command, env)
        found.append(Process(extract_train_arguments([name, *args]), env))
    return found


def gke(replica, i):
    hosts = ",".join(f"crossover-slice-{replica}-{k}.crossover" for k in range(64))
    megascale = {"MEGASCALE_COORDINATOR_ADDRESS": "crossover-slice-0-0.crossover", "MEGASCALE_NUM_SLICES": "2"}
    return megascale | {"MEGASCALE_SLICE_ID": str(replica), "TPU_WORKER_ID": str(i), "TPU_WORKER_HOSTNAMES": hosts}


class Started(NamedTuple):
    start: object
    processes: int
    devices: int  # per process
    workers: int
    address: str
    one_device: bool = False  # each process sees one device of its host, by its local index


STARTED = {
    "slurm": Started(slurm, 64, 1, 8, f"node001:{4242 % 4096 + 61440}", one_device=True),
    "openmpi 4": Started(openmpi, 24, 1, 3, "alpha:8476", one_device=True),
    "openmpi 5": Started(lambda stub: openmpi(stub, version=5), 24, 1, 3, "alpha:8476", one_device=True),
    "by hand": Started(by_hand, 3, 8, 3, "alpha:8476"),
    "one TPU slice": Started(lambda stub: tpu_pod(stub, slices=1), 64, 4, 1, "10.0.0.0:8482"),
    "TPU slices": Started(tpu_pod, 192, 4, 3, "10.0.0.0:8482"),
    "indexed job": Started(lambda stub: kubernetes(stub, YAML[0]), 8, 8, 8, "crossover-0.crossover:8476"),
    "JobSet": Started(lambda stub: kubernetes(stub, YAML[1]), 8, 8, 8, "crossover-host-0-0.crossover:8476"),
    "GKE": Started(lambda stub: kubernetes(stub, YAML[2], gke), 128, 4, 2, "crossover-slice-0-0.crossover:8482"),
}

# Run in a fresh interpreter: JAX's own detection, without the service and the client that it would start.
JOIN = """
import contextlib, io, json, os, sys, types
import jax
from jax._src import distributed
from jax._src.clusters import cloud_tpu_cluster, cluster
from crossover_jax.trainer import processes

found = {}
def client(address, process_id, **_):
    found["address"] = address
    return types.SimpleNamespace(connect=lambda: None)
distributed._jax = types.SimpleNamespace(
    get_distributed_runtime_service=lambda *_, **__: "service", get_distributed_runtime_client=client
)
distributed.State.initialize_preemption_sync_manager = lambda self: None
def get_metadata(key):
    metadata = json.loads(os.environ.get("TEST_METADATA", "{}"))
    return (metadata[key], 200) if key in metadata else ("", 404)
cloud_tpu_cluster.get_metadata = get_metadata
cloud_tpu_cluster.BaseTpuCluster.wait_for_coordinator = lambda *_: None

original = dict(os.environ)
for flags, env in json.load(sys.stdin):
    os.environ.clear()
    os.environ.update(original | env)
    on_tpu = "TEST_METADATA" in env or "TPU_WORKER_ID" in env
    cloud_tpu_cluster.running_in_cloud_tpu_vm = cluster.running_in_cloud_tpu_vm = on_tpu
    os.environ.pop("TPU_SKIP_MDS_QUERY", None)  # set where there is no TPU
    jax.config.update("jax_cuda_visible_devices", "all")
    found.clear()
    state = distributed.State()
    jax.distributed.initialize = state.initialize
    try:
        processes.join(**flags)
        found |= {"id": state.process_id, "count": state.num_processes, "first": state.service is not None}
        found["devices"] = jax.config.read("jax_cuda_visible_devices")
    except Exception as error:
        found["error"] = repr(error)
    print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def launched(stub):
    """For each launcher, the processes that it starts, and what JAX detects in each."""
    found = {name: expected.start(stub) for name, expected in STARTED.items()}
    joined = iter(join([process for started in found.values() for process in started]))
    return {name: (started, [next(joined) for _ in started]) for name, started in found.items()}


def parse_value(name, value):
    """What `train` makes of one flag."""
    return getattr(parse(training.TRAIN, [f"--{name}={value}"], pytest.fail), name, None)


def join(started):
    names = set(inspect.signature(processes.join).parameters)
    asked = [
        (
            {k: parse_value(k, v) for k, v in parse_flag_values(process.args).items() if k in names},
            process.env,
        )
        for process in started
    ]
    env = {k: v for k, v in os.environ.items() if "proxy" not in k.lower()} | {"JAX_PLATFORMS": "cpu"}
    done = subprocess.run(
        [sys.executable, "-c", JOIN], input=json.dumps(asked), env=env, cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.parametrize("name", STARTED)
def test_every_process_has_flags_that_train_knows_and_joins_in_its_place(name, launched):
    expected = STARTED[name]
    started, joined = launched[name]
    assert len(started) == expected.processes
    config = default.get_config()
    for args, env in started:
        for key, value in parse_flag_values(args).items():
            if key.startswith("config."):
                operator.attrgetter(key.removeprefix("config."))(config)
            elif key == "config":
                assert importlib.import_module(f"crossover_jax.trainer.configs.{value}").get_config()
            else:
                parse_value(key, value)
        assert env.keys() >= CACHE
    first = parse_flag_values(started[0].args)
    assert int(first["config.num_workers"]) == expected.workers
    for key in ("batch_size", "eval_batch_size"):
        assert int(first.get(f"config.{key}", config[key])) % (expected.processes * expected.devices) == 0
    assert [found.get("id", found) for found in joined] == list(range(expected.processes))
    assert [found["first"] for found in joined] == [i == 0 for i in range(expected.processes)]
    assert {(found["address"], found["count"]) for found in joined} == {(expected.address, expected.processes)}
    devices = [str(i % 8) if expected.one_device else "all" for i in range(expected.processes)]
    assert [found["devices"] for found in joined] == devices


@pytest.mark.parametrize("config", ["fashion_mnist", "imagenet_resnet50_crossover", "imagenet_resnet50_allreduce"])
@pytest.mark.parametrize("name", STARTED)
def test_a_launcher_sets_no_key_that_another_config_would_not_read(name, config, launched):
    found = importlib.import_module(f"experiments.configs.{config}").get_config()
    for key, value in parse_flag_values(launched[name][0][0].args).items():
        if key.startswith("config."):
            kind = type(operator.attrgetter(key.removeprefix("config."))(found))
            found.update_from_flattened_dict({key.removeprefix("config."): kind(value)})
    check_settings(found)


def started_by(file, stub, *more, cwd=None, **variables):
    """The words of the command that a script starts, launcher first, and its environment. No PYTHON is set."""
    (stub / "hosts").write_text("alpha slots=8\n")
    env = {"SLURM_JOB_ID": "1", "SLURM_JOB_NUM_NODES": "8", "SLURM_NTASKS_PER_NODE": "8", "SLURM_CPUS_PER_TASK": "8"}
    env |= {"SLURM_ARRAY_JOB_ID": "1", "SLURM_ARRAY_TASK_ID": "0", "SLURM_ARRAY_TASK_COUNT": "8", "ADDRESS": "a:1"}
    env |= {"SLURM_SUBMIT_DIR": str(cwd or stub), "HOSTFILE": str(stub / "hosts"), "HOSTS": "alpha", "PYTHON": ""}
    env |= {"KEYS": "k", "ROSTER": "r", "NAME": "n"}
    [(name, args, env)] = run_with_stubs(stub, [file, *more], SUBMITTED | env | variables, cwd=cwd)
    if name == "ssh":
        return shlex.split(args[-1]), env
    return [name, *args], env


ON_THIS_MACHINE = [name for name in SHELL if name != "tpu_pod.sh"]


@pytest.mark.parametrize("name", ON_THIS_MACHINE)
def test_what_follows_a_launchers_command_goes_to_the_trainer(name, stub):
    more = ["--config.crossover.during=True", "--config.seed=1 2"]
    words, _ = started_by(LAUNCH[name], stub, *more)
    assert [word for word in words if not word.startswith("--process_id")][-2:] == more


@pytest.mark.parametrize("name", ON_THIS_MACHINE)
def test_without_a_clone_the_active_python_runs_a_named_config(name, stub, tmp_path):
    [script] = files.write(tmp_path, [name])
    words, _ = started_by(script, stub, cwd=tmp_path)
    assert words[words.index("crossover_jax") - 2] in (str(stub / "python3"), "python3")
    assert "--config=fashion_mnist" in words


@pytest.mark.parametrize("name", ON_THIS_MACHINE)
@pytest.mark.parametrize("is_inside", [True, False], ids=["in its folder", "by REPO"])
def test_a_clone_is_used_with_its_python_and_its_code_as_in_earlier_versions(name, is_inside, stub, tmp_path):
    python = write_script(tmp_path / ".venv/bin/python", (stub / "python").read_text())
    where = {"cwd": tmp_path} if is_inside else {"REPO": str(tmp_path)}
    config = "experiments/configs/imagenet.py"
    words, env = started_by(ROOT / "experiments/launch" / name, stub, CONFIG=config, **where)
    assert words[words.index("crossover_jax") - 2] == ("python" if name == "spot.sh" else str(python))
    assert f"--config={config}" in words
    if name == "by_hand.sh":  # ssh starts elsewhere; -m looks in the current folder
        assert words[:3] == ["env", "-C", str(tmp_path)]
    else:
        assert env["PYTHONPATH"] == str(tmp_path)
    if name == "openmpi.sh":
        assert ("-x", "PYTHONPATH") in itertools.pairwise(words)


@pytest.mark.parametrize("name", ON_THIS_MACHINE)
@pytest.mark.parametrize("variable", ["VIRTUAL_ENV", "CONDA_PREFIX"])
def test_an_active_environment_with_the_package_wins_over_a_venv_in_the_folder(name, variable, stub, tmp_path):
    write_script(tmp_path / ".venv/bin/python", (stub / "python").read_text())

    def python():
        words, _ = started_by(ROOT / "experiments/launch" / name, stub, cwd=tmp_path, **{variable: f"{tmp_path}/env"})
        return pathlib.Path(words[words.index("crossover_jax") - 2]).name

    assert python() == "python"  # as under conda's base environment
    write_script(tmp_path / "env/bin/crossover-jax", "")
    assert python() == "python3"


@pytest.mark.parametrize("name", SHELL)
def test_shell_files_stop_at_the_first_error(name):
    path = LAUNCH[name]
    assert "set -euo pipefail" in path.read_text()
    subprocess.run(["bash", "-n", path], check=True)
    if shutil.which("shellcheck"):
        subprocess.run(["shellcheck", "--shell=bash", path], check=True)


def test_a_host_that_fails_ends_the_others(tmp_path):
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\n[ "$2" = alpha ] && exec sleep 60\nexit 7\n')
    ssh.chmod(0o755)
    env = SUBMITTED | {"HOSTS": "alpha beta", "PATH": f"{tmp_path}:/usr/bin:/bin"}
    assert subprocess.run(["bash", LAUNCH["by_hand.sh"]], env=env, timeout=30).returncode == 7


# Preempted: processes got SIGTERM, wrote a checkpoint and ended with 75


def test_all_mean_the_same_exit_code():
    assert processes.PREEMPTED == failures.PREEMPTED == 75  # as in the launch files


@pytest.mark.parametrize(("code", "both"), [(75, True), (7, False)])
def test_by_hand_a_host_that_was_preempted_lets_the_others_end(code, both, tmp_path):
    ssh, late = tmp_path / "ssh", tmp_path / "late"
    ssh.write_text(f'#!/bin/sh\n[ "$2" = alpha ] && exit {code}\nsleep 0.5\n: > "{late}"\nexit 1\n')
    ssh.chmod(0o755)
    env = SUBMITTED | {"HOSTS": "alpha beta", "PATH": f"{tmp_path}:/usr/bin:/bin"}
    assert subprocess.run(["bash", LAUNCH["by_hand.sh"]], env=env, timeout=30).returncode == code
    assert late.exists() == both


# Compiler flags

XLA = """
import jax, jax.numpy as jnp
from jax._src.lib import xla_client
options = xla_client.CompileOptions()
options.executable_build_options.debug_options
jnp.zeros(1)
print(options.SerializeAsString().hex(), jax.config.jax_compilation_cache_dir,
      jax.config.jax_persistent_cache_min_compile_time_secs)
"""
TPU = """
import jax
from jax.experimental import topologies
from jax.sharding import Mesh, NamedSharding, PartitionSpec
device = topologies.get_topology_desc(platform="tpu", topology_name="v5e:2x2").devices[0]
x = jax.ShapeDtypeStruct((8, 128), "float32", sharding=NamedSharding(Mesh([device], "x"), PartitionSpec()))
jax.jit(lambda x: x + 1).lower(x).compile()
"""


def python(code, **env):
    env = os.environ | {"JAX_PLATFORMS": "cpu", "ALLOW_MULTIPLE_LIBTPU_LOAD": "1"} | env
    return subprocess.run([sys.executable, "-c", code], env=env, cwd=ROOT, capture_output=True, text=True)


def test_xla_knows_the_flags_of_gpus_and_none_is_its_default():
    page = (ROOT / "docs" / "gpus.md").read_text()
    found = sorted(set(re.findall(r"--xla_gpu_\w+=\w+", TEXT + page)))
    if jaxlib.version.__version_info__ < (0, 12, 1):  # as the page says; test_watchdogs.py tries it on later versions
        found.remove("--xla_gpu_device_execution_terminate_timeout=7200s")
    assert len(found) > 3
    plain = python(XLA, XLA_FLAGS="")
    for flag in found:
        done = python(XLA, XLA_FLAGS=flag)
        assert done.returncode == 0, done.stderr
        assert done.stdout.split()[0] != plain.stdout.split()[0]
    done = python(XLA, XLA_FLAGS="--xla_gpu_no_such_flag=true")
    assert done.returncode != 0
    assert "Unknown flag" in done.stderr


def test_libtpu_knows_the_flags_of_tpus():
    pytest.importorskip("libtpu")
    found = sorted(set(re.findall(r"--(?:xla_tpu|megascale)_\w+=\w+", TEXT)))
    assert found
    done = python(TPU, LIBTPU_INIT_ARGS=" ".join(found))
    assert done.returncode == 0, done.stderr
    done = python(TPU, LIBTPU_INIT_ARGS="--megascale_no_such_flag=1")
    assert done.returncode != 0
    assert "Unknown command line flag" in done.stderr


def test_jax_reads_where_the_compilation_cache_is():
    assert all(name in TEXT for name in CACHE)
    env = dict(zip(sorted(CACHE), ["/shared/jax-cache", "0"], strict=True))
    assert python(XLA, **env).stdout.split()[1:] == ["/shared/jax-cache", "0.0"]
