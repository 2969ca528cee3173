"""What the tests of the launch files share: stand-ins that record their calls, and readers of the files."""

import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import time
import zipfile

import yaml

from crossover_jax.trainer.launch.files import TEMPLATES, available

ROOT = pathlib.Path(__file__).parents[2]
CACHE = {"JAX_COMPILATION_CACHE_DIR", "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"}
SUBMITTED = {"SHARED": "/shared", "WORKDIR": "/shared/runs/a run"}
TINY = ["--config.model.name=mlp", "--config.model.options={'hidden': (8,)}", "--config.dataset.eval_split=test[:64]"]


def write_script(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return path


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def wait_for(condition, describe=lambda: ""):
    """Poll until a condition holds. The time limit only guards against hanging."""
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.2)


def manual_block(script):
    """Return the block of commands in docs/cluster.md that runs this launch file from a clone."""
    blocks = re.findall(r"^```bash\n(.*?)^```$", (ROOT / "docs/cluster.md").read_text(), re.DOTALL | re.MULTILINE)
    [block] = [block for block in blocks if f"experiments/launch/{script}" in block]
    return block


# Stand-ins: each records how it was called


def make_stub(folder):
    """Create a folder of stub commands that record their arguments and environment."""
    (folder / "called").mkdir()
    script = write_script(
        folder / "python",
        f"#!/bin/sh\nout=$(/usr/bin/mktemp {folder}/called/XXXXXX)\n"
        '{ /usr/bin/env -0; printf \'\\001\'; printf \'%s\\0\' "$0" "$@"; } > "$out"\n'
        'case "$0" in */srun) echo "${SRUN_SAYS:-}" >&2; exit "${SRUN_ENDS:-0}";; esac\n',
    )
    for name in ("python3", "srun", "scontrol", "mpirun", "ssh"):
        (folder / name).symlink_to(script)
    return folder


def run_with_stubs(stub, command, env, code=0, cwd=None):
    """Run `command` with no environment but `env`; it must end with `code`. Returns `[(name, args, env), ...]`."""
    env = {"PYTHON": str(stub / "python"), **env, "PATH": f"{stub}:/usr/bin:/bin"}
    done = subprocess.run(command, env=env, cwd=cwd or stub, capture_output=True, text=True, timeout=300)
    assert done.returncode == code, done.stderr
    return read_new_calls(stub)


def read_new_calls(stub):
    """Return the stub commands' calls since the last time that they were read."""
    found = []
    for path in sorted((stub / "called").iterdir()):
        before, after = path.read_bytes().decode().split("\1")
        name, *args = after.removesuffix("\0").split("\0")
        found.append((pathlib.Path(name).name, args, dict(x.split("=", 1) for x in before.split("\0") if x)))
        path.unlink()
    return found


def extract_train_arguments(command, subcommand="train"):
    """Extract the arguments of `train` or `island` from a Python command line."""
    assert pathlib.Path(command[0]).name == "python"
    assert command[1:4] == ["-m", "crossover_jax", subcommand]
    return command[4:]


def parse_flag_values(args):
    return dict(arg.removeprefix("--").split("=", 1) for arg in args)


# Slurm


def read_sbatch_options(file="slurm.sbatch"):
    """Parse a file's #SBATCH options up to its first command, as sbatch does."""
    before, _ = available()[file].read_text().split("\nset ", 1)
    return dict(re.findall(r"^#SBATCH --([\w-]+)=?(\S*)$", before, re.MULTILINE))


def slurm_calls(stub, *more, code=0):
    """Run slurm.sbatch with stubs whose tasks end with `code`, and return their calls."""
    asked = read_sbatch_options()
    env = {"SLURM_JOB_ID": "4242", "SLURM_JOB_NUM_NODES": asked["nodes"], "SRUN_ENDS": str(code)}
    env |= {"SLURM_NTASKS_PER_NODE": asked["ntasks-per-node"], "SLURM_CPUS_PER_TASK": asked["cpus-per-task"]}
    env |= {"SLURM_SUBMIT_DIR": str(stub)}
    return run_with_stubs(stub, ["bash", TEMPLATES / "slurm.sbatch", *more], SUBMITTED | env, code)


def slurm_island(stub, number=3, *more, code=0, **variables):
    """Run one job of the array in islands.sbatch with stubs, and return their calls."""
    env = {"SLURM_JOB_ID": "4245", "SLURM_ARRAY_JOB_ID": "4242", "SLURM_ARRAY_TASK_ID": str(number)}
    env |= {"SLURM_ARRAY_TASK_COUNT": "8", "SLURMD_NODENAME": "node007", "SLURM_SUBMIT_DIR": str(stub)}
    env |= {"SLURM_CPUS_PER_TASK": "64", "SRUN_ENDS": str(code), "KEYS": "/shared/keys"}
    return run_with_stubs(stub, ["bash", available()["islands.sbatch"], *more], SUBMITTED | env | variables, code)


# Kubernetes


def load_manifests(name):
    text = available()[name].read_text()
    text = text.replace("${IMAGE}", "an/image").replace("${CLAIM}", "a-claim").replace("${RUN}", "a-run")
    return list(yaml.safe_load_all(text))


def read_container_environment(container):
    """Return a container's environment, with $(NAME) replaced by an earlier entry's value, as Kubernetes does."""
    env = {}
    for entry in container["env"]:
        if "value" in entry:
            env[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], entry["value"])
    return env


def island_job():
    return load_manifests("islands.yaml")[-1]["spec"]


def kubernetes_island(stub, number=3):
    """Run one island's container command of islands.yaml with stubs, and return their calls."""
    [container] = island_job()["template"]["spec"]["containers"]
    env = read_container_environment(container)
    assert {"name": "ADDRESS", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}} in container["env"]
    env |= {"ADDRESS": "10.0.3.7", "JOB_COMPLETION_INDEX": str(number)}
    return run_with_stubs(stub, [*container["command"], *container["args"]], env)


# TPU pods


class Pod:
    """tpu_pod.sh with a stand-in for gcloud, whose hosts are empty home folders with the environments in `hosts`."""

    enter = ()  # what comes before the script's command

    def __init__(self, folder, hosts, **variables):
        self.folder = folder
        folder.mkdir(exist_ok=True)
        (folder / "hosts.json").write_text(json.dumps([{"PATH": "/usr/bin:/bin"} | env for env in hosts]))
        stand_in = pathlib.Path(__file__).with_name("stand_in_gcloud.py")
        write_script(folder / "bin/gcloud", f'#!/bin/sh\nexec "{sys.executable}" -IS "{stand_in}" "{folder}" "$@"\n')
        write_script(folder / "bin/python3", f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        write_script(folder / ".ssh/google_compute_engine", "")
        for name in ("ssh-keygen", "ssh-add"):  # the agent has that key
            write_script(folder / "bin" / name, "#!/bin/sh\necho 3072 SHA256:made-up\n")
        hosts_per_slice = len(hosts) // int(variables.get("SLICES", 1))
        variables = {"HOME": str(folder), "HOSTS": str(hosts_per_slice)} | variables
        self.env = {"PROJECT": "p", "ZONE": "z", "NAME": "n", "PAUSE": "0.1", "SHARED": "/shared", **variables}
        self.env["PATH"] = f"{folder}/bin:/usr/bin:/bin"

    def __call__(self, *arguments, code=0, script=TEMPLATES / "tpu_pod.sh", **variables):
        command = [*self.enter, "bash", script, *arguments]
        env = self.env | variables
        done = subprocess.run(
            command, env=env, cwd=self.folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=1800
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done

    def home(self, worker):
        return self.folder / f"home-{worker}"

    def asked(self):
        """Return the arguments of each call of gcloud."""
        return [json.loads(line) for line in (self.folder / "calls.jsonl").read_text().splitlines()]


# Installing

INSTALLER_SETTINGS = ("PIP_", "UV_", "SSL_", "REQUESTS_CA_BUNDLE", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")


def installer_settings(environment):
    """Select the environment variables that pip and uv need to reach their index."""
    return {name: value for name, value in environment.items() if name.upper().startswith(INSTALLER_SETTINGS)}


def write_wheel(path, content=""):
    """Write a fake wheel of the package, with its constraints."""
    with zipfile.ZipFile(path, "w") as archive:
        archive.write(ROOT / "constraints.txt", "crossover_jax/trainer/launch/constraints.txt")
        archive.writestr("content", content)
    return path


def list_unpinned_packages(python):
    """List the packages in an environment whose versions are not the tested ones."""
    code = "import importlib.metadata as m; print(*(f'{d.name}=={d.version}' for d in m.distributions()))"
    installed = subprocess.run([python, "-I", "-c", code], capture_output=True, text=True, check=True).stdout

    def pins(text):
        return set(re.findall(r"\S+==[^\s;]+", text.lower().replace("_", "-")))

    others = pins(installed) - pins((ROOT / "constraints.txt").read_text())
    return sorted(pin for pin in others if not pin.startswith(("crossover-jax==", "pip==", "setuptools==")))


def find_python(version):
    """Return the interpreter of this version, if the machine has one, else the one that runs the tests."""
    command = shutil.which(f"python{version}")
    if command is not None:
        env = os.environ | {"PYENV_VERSION": version}  # pyenv has commands for versions that are not active
        code = "import sys; print(sys.executable)"
        done = subprocess.run([command, "-c", code], env=env, capture_output=True, text=True)
        if done.returncode == 0:
            return pathlib.Path(done.stdout.strip())
    return pathlib.Path(sys.executable)
