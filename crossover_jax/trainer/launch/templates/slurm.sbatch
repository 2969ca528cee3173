#!/bin/bash
#SBATCH --job-name=crossover
#SBATCH --nodes=8
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=8
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.out
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=TERM@120
#
# Slurm, for nodes with several GPUs: one process per GPU, one worker per node.
#
#   SHARED=/a/shared/folder sbatch slurm.sbatch
#
# There is one process per GPU, because JAX detects Slurm and then gives task i of a node only its i-th GPU. With one
# task per node, seven of eight GPUs would idle, unless JAX_LOCAL_DEVICE_IDS=0,1,2,3,4,5,6,7 is set.
# All tasks must see all GPUs of their node: --gpus-per-node, never --gpus-per-task (jax-ml/jax #28194).
#
# Nodes without internet cannot fetch the data. First run this where there is internet:
#   crossover-jax prepare fashion_mnist --data_dir "$SHARED/data"
#
# Arguments after the command go to `train`. Algorithm and keys come from the config: with fashion_mnist,
# --config.crossover.during=True hides the messages behind the gradient.
#
# 120 s before the time is up, srun's tasks get SIGTERM, but not this shell ("B:" would signal only the shell). They
# write a checkpoint and end with 75. The requeued job keeps its id, and so its WORKDIR, and resumes from there. Its
# output is appended, because a requeue would otherwise empty the log.
set -euo pipefail

: "${SHARED:?must name a bucket, or a folder that all nodes mount}"
# PYTHON has crossover_jax. By default it is that of a .venv in this folder or in the clone REPO, else the active one.
if [ -z "${REPO:-}" ] && [ ! -d "$SLURM_SUBMIT_DIR/.venv" ]; then PYTHON="${PYTHON:-$(command -v python3)}"; fi
REPO="${REPO:-$SLURM_SUBMIT_DIR}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
export PYTHONPATH="$REPO${PYTHONPATH:+:$PYTHONPATH}"  # a clone need not be installed
CONFIG="${CONFIG:-fashion_mnist}"  # the name of a config, or a file
WORKDIR="${WORKDIR:-$SHARED/runs/crossover-$SLURM_JOB_ID}"
WORKERS="${WORKERS:-$SLURM_JOB_NUM_NODES}"  # gossip between nodes, gradients over NVLink
# Over all workers; a multiple of the number of GPUs.
BATCH_SIZE="${BATCH_SIZE:-$((32 * SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))}"

# Overlaps messages with compute: off by default in jaxlib 0.10; 0.12 decides by the kind of GPU.
export XLA_FLAGS="--xla_gpu_enable_latency_hiding_scheduler=true"
# Process 0 writes the cache, all read it. By default it keeps only what took a second to compile.
export JAX_COMPILATION_CACHE_DIR="$SHARED/jax-cache" JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS=0

# --distribution=block puts process 0 on the first node, as JAX expects. Since Slurm 22.05 srun must be told the CPUs.
# srun returns the highest exit code of its tasks, 128 + the signal for a killed one. With --kill-on-bad-exit=1, the
# first task to end with 75 would get the others killed, and 137 would hide the 75. --wait gives them time.
code=0
srun --distribution=block --gpu-bind=none --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit=0 --wait=120 \
  "$PYTHON" -m crossover_jax train \
  --config="$CONFIG" \
  --config.num_workers="$WORKERS" \
  --config.batch_size="$BATCH_SIZE" \
  --config.eval_batch_size="$BATCH_SIZE" \
  --config.dataset.data_dir="$SHARED/data" \
  --workdir="$WORKDIR" \
  --initialization_timeout=600 "$@" || code=$?
if [ "$code" -eq 75 ]; then scontrol requeue "$SLURM_JOB_ID"; fi  # any other error would recur
exit "$code"
