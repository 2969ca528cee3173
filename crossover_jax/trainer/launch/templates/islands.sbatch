#!/bin/bash
#SBATCH --job-name=islands
#SBATCH --array=0-7
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --time=24:00:00
#SBATCH --output=%x-%A-%a.out
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=TERM@120
#
# Islands on Slurm: an array of jobs that need not run together. Each is one island on one node, with all its GPUs.
#
#   python -m crossover_jax islands keys "$SHARED/keys" island-{0..7}                     once, in the repository's folder
#   SHARED=/a/shared/folder KEYS=$SHARED/keys sbatch experiments/launch/islands.sbatch
#
# Slurm starts each job as soon as it has a node. The first one begins the run, and later ones take its state. Several
# partitions or clusters that mount SHARED can join one run: give all of them the same WORKDIR, and each its own range,
# such as --array=8-15.
#
# Arguments after the command go to island.py.
#
# The island gets SIGTERM 120 s before its time is up, writes a checkpoint and ends with 75. Its job is requeued alone.
# So is one that was killed, up to RESTARTS times; for a lost node, Slurm does it. The other islands continue. A
# job that gets its node after the end of the run ends at once, with 0.
set -euo pipefail

: "${SHARED:?must name a folder that all nodes mount}"
: "${KEYS:?must name the folder that python -m crossover_jax islands keys has made}"
REPO="${REPO:-$SLURM_SUBMIT_DIR}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
CONFIG="${CONFIG:-$REPO/experiments/configs/fashion_mnist.py}"
WORKDIR="${WORKDIR:-$SHARED/runs/islands-$SLURM_ARRAY_JOB_ID}"
ISLANDS="${ISLANDS:-$SLURM_ARRAY_TASK_COUNT}"         # over all arrays
BATCH_SIZE="${BATCH_SIZE:-$((256 * ISLANDS))}"        # over all islands
# This node's address for the others; 0: any free port. If /etc/hosts maps a node's own name to 127.0.1.1, as Debian's
# does, island.py refuses it: then write the command here that prints the node's IP address.
ADDRESS="${ADDRESS:-$SLURMD_NODENAME:0}"
RESTARTS="${RESTARTS:-20}"
NAME="island-$SLURM_ARRAY_TASK_ID"

# By default the cache keeps only what took a second to compile. With 0, a restarted island compiles nothing.
export JAX_COMPILATION_CACHE_DIR="$SHARED/jax-cache" JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS=0

code=0
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" \
  "$PYTHON" "$REPO/experiments/island.py" \
  --roster="$WORKDIR/roster" \
  --name="$NAME" \
  --workdir="$WORKDIR/$NAME" \
  --bind="$ADDRESS" \
  --keys="$KEYS" \
  --config="$CONFIG" \
  --config.num_workers="$ISLANDS" \
  --config.batch_size="$BATCH_SIZE" \
  --config.dataset.data_dir="$SHARED/data" "$@" || code=$?
# 128 or more: killed. Any other error would recur. The job's own id would requeue the whole array.
if [ "$code" -eq 75 ] || { [ "$code" -ge 128 ] && [ "${SLURM_RESTART_COUNT:-0}" -lt "$RESTARTS" ]; }; then
  scontrol requeue "${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"
fi
exit "$code"
