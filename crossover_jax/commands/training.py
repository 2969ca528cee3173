"""Declares the commands `train` and `preflight`."""

from crossover_jax.commands.declaration import Command, Flag, comma_list, path, switch
from crossover_jax.commands.plain_flags import PLAIN_FLAGS, list_plain_flags

CONFIG = Flag("--config", "NAME|FILE", "a shipped config (lm, imagenet, ...) or a .py, .yaml, .toml or .json")
CONFIG_KEY = Flag("--config.KEY", "VALUE", "set any key of the config, as in --config.crossover.wire=int8")
VERBOSITY = Flag("--verbosity", "N", "1 adds the traceback to an error, and what libraries log", int, is_rare=True)

# train

WORKDIR = Flag(
    "--workdir",
    "DIR",
    "output folder or gs:// URL (default: new, in runs/); a run in it is resumed, and only the keys in "
    "--allow_config_change=KEY,KEY may differ",
    path,
)
RESUME_WORKERS = Flag(
    "--resume_workers",
    "HOW",
    "resume with another number of workers: `overlap` averages or copies neighbours, `average` starts all at the mean",
    choices=("overlap", "average"),
)
ALLOW_CONFIG_CHANGE = Flag(
    "--allow_config_change", "KEY,KEY", "config keys that may differ from those of the run in --workdir", comma_list, ()
)
DRY_RUN = switch("--dry_run", "train nothing: print the settings and their origins, as YAML for --config")
TRUST_CODE = switch(
    "--trust_code", "import the Python files that a stored run names, even if you have not trained with them"
)
PROFILE = switch("--profile", "record steps 10 to 15 in WORKDIR/profile, for TensorBoard or Perfetto")
WANDB = Flag("--wandb", "PROJECT", "also send metrics to Weights & Biases; needs `pip install wandb`")

COORDINATOR = Flag("--coordinator", "HOST:PORT", "address of process 0, for processes started by hand", is_rare=True)
NUM_PROCESSES = Flag("--num_processes", "N", "number of processes, with --coordinator", int, is_rare=True)
PROCESS_ID = Flag("--process_id", "I", "number of this process, from 0, with --coordinator", int, is_rare=True)
DISTRIBUTED = Flag(
    "--distributed",
    "auto|yes|no",
    "join other processes: yes lets JAX find the cluster (TPU pods, Slurm, Open MPI, Kubernetes), auto does so where "
    "Slurm or Open MPI started several tasks",
    default="auto",
    choices=("auto", "yes", "no"),
    is_rare=True,
)
INITIALIZATION_TIMEOUT = Flag(
    "--initialization_timeout", "S", "seconds to wait for all processes", int, 300, is_rare=True
)
HEARTBEAT_TIMEOUT = Flag(
    "--heartbeat_timeout",
    "S",
    "seconds without a heartbeat after which a process counts as dead, and all others end",
    int,
    100,
    is_rare=True,
)
PROCESS_FLAGS = (COORDINATOR, NUM_PROCESSES, PROCESS_ID, DISTRIBUTED, INITIALIZATION_TIMEOUT, HEARTBEAT_TIMEOUT)

TRAIN = Command(
    "train",
    "train a model, on a mesh of devices or with workers simulated on one",
    """Train by Crossover-SGD, DiLoCo or AllReduce. --dataset, --data, --task and --config bring defaults of their own,
    which --dry_run shows. The first run fetches Fashion-MNIST, with `apt-get download` or from the web, unless
    CROSSOVER_JAX_OFFLINE=1 (see `crossover-jax prepare --help`).""",
    (
        *PLAIN_FLAGS.values(),
        CONFIG,
        CONFIG_KEY,
        WORKDIR,
        DRY_RUN,
        *(flag._replace(is_rare=True) for flag in (RESUME_WORKERS, ALLOW_CONFIG_CHANGE, TRUST_CODE, PROFILE, WANDB)),
        *PROCESS_FLAGS,
        VERBOSITY,
    ),
    (
        "--model resnet18 --dataset cifar10 --num_workers 8 --lr 0.1 --epochs 90",
        "--model microsoft/resnet-50 --data photos/",
    ),
    is_resumable=True,
)

# preflight

PLATFORM = Flag(
    "--platform", "tpu|cpu|gpu", "what to compile for (default: by --topology)", choices=("tpu", "cpu", "gpu")
)
TOPOLOGY = Flag(
    "--topology",
    "DEVICES",
    "GPUs as CARD:HOSTSxGPUS, such as h100:4x8 (t4, l4, a10g, rtx4090, l40s, a100-40gb, a100, h100, h200), or a slice "
    "of TPUs, such as v5e:16x16 (default: this machine's GPUs, else v5e:2x4)",
)
NUM_SLICES = Flag("--num_slices", "N", "slices, connected by the data centre's network (DCN)", int, 1)
NUM_DEVICES = Flag(
    "--num_devices", "N", "CPU or GPU devices (default: on a CPU as many as the config needs, else all)", int
)
EXCHANGE_ONLY = switch("--exchange_only", "compile one round of the exchange, without training step and evaluation")
STEP_TIME = Flag("--step_time", "S", "seconds of a step: say how many cores read the data", float)
HOST_MEMORY_GIB = Flag("--host_memory_gib", "GIB", "of each host: the run must fit into that too", float)
STORAGE_MB_PER_S = Flag("--storage_mb_per_s", "MB", "how fast checkpoints are written, in all", float, 1000.0)
JSON = switch("--json", "print one JSON object; sizes in bytes")

PREFLIGHT = Command(
    "preflight",
    "compile a run for GPUs or TPUs, without them: whether it fits, what it sends",
    """Compile a config's real train step and evaluation, and report what the step sends and whether both fit into
    memory. Compiling for GPUs needs the extra `preflight-gpu`, for TPUs `preflight`. No weights are downloaded.

    Exit code 0: it compiles and fits; 2: it does not fit; 1: anything else.""",
    (
        *list_plain_flags(),
        TRUST_CODE._replace(is_rare=True),
        CONFIG,
        CONFIG_KEY,
        PLATFORM,
        TOPOLOGY,
        NUM_SLICES,
        NUM_DEVICES,
        EXCHANGE_ONLY,
        STEP_TIME,
        *(flag._replace(is_rare=True) for flag in (HOST_MEMORY_GIB, STORAGE_MB_PER_S)),
        JSON,
        VERBOSITY,
    ),
    (
        "--model=Qwen/Qwen3-8B --data=chat.jsonl --topology=h100:4x8",
        "--config=fashion_mnist --topology=v5e:2x2 --num_slices=2",
    ),
)
