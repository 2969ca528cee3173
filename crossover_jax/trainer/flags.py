"""The flags of `train`, shared with `island`, `preflight` and `launch`."""

from absl import flags

from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints.resume import MATRICES
from crossover_jax.trainer.parsing import CONFIG, DEFAULT_CONFIG, parse_flags, split_none  # noqa: F401  # for callers

WORKDIR = flags.DEFINE_string(
    "workdir", None, "Folder for metrics, curves, logs and checkpoints; a run in it is resumed."
)
RESUME_WORKERS = flags.DEFINE_enum(
    "resume_workers",
    None,
    list(MATRICES),
    "How to resume with another number of workers: average or copy neighbours, or start all from the overall average.",
)
ALLOW_CONFIG_CHANGE = flags.DEFINE_list(
    "allow_config_change", [], "Config keys that may differ from those of the run in --workdir."
)
PROFILE = flags.DEFINE_bool("profile", False, "Record steps 10 to 15 in WORKDIR/profile, for TensorBoard or Perfetto.")
WANDB = flags.DEFINE_string("wandb", None, "Also send metrics to this project of Weights & Biases: pip install wandb.")
COORDINATOR = flags.DEFINE_string("coordinator", None, "host:port of process 0, for processes started by hand.")
NUM_PROCESSES = flags.DEFINE_integer("num_processes", None, "Number of processes, with --coordinator.")
PROCESS_ID = flags.DEFINE_integer("process_id", None, "Number of this process, from 0, with --coordinator.")
DISTRIBUTED = flags.DEFINE_enum(
    "distributed",
    "auto",
    ["auto", "yes", "no"],
    "Join other processes: yes lets JAX find the cluster (TPU pods, Slurm, Open MPI, Kubernetes), auto does so where "
    "Slurm or Open MPI started several tasks.",
)
INITIALIZATION_TIMEOUT = flags.DEFINE_integer("initialization_timeout", 300, "Seconds to wait for all processes.")
HEARTBEAT_TIMEOUT = flags.DEFINE_integer(
    "heartbeat_timeout", 100, "Seconds without a heartbeat after which a process counts as dead, and all others end."
)


def join_processes() -> None:
    """Calls `processes.join` with the values of the flags."""
    processes.join(
        COORDINATOR.value,
        NUM_PROCESSES.value,
        PROCESS_ID.value,
        distributed=DISTRIBUTED.value,
        initialization_timeout=INITIALIZATION_TIMEOUT.value,
        heartbeat_timeout=HEARTBEAT_TIMEOUT.value,
    )
