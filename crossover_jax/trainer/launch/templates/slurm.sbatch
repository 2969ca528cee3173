#!/bin/bash
#SBATCH --job-name=crossover
#SBATCH --nodes=8
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=8
#SBATCH --mem=0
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
# --mem=0 asks for all memory of a node: a save first copies the state of all its GPUs there.
#
# Nodes without internet cannot fetch the data. First run this where there is internet:
#   crossover-jax prepare fashion_mnist --data_dir "$SHARED/data"
#
# Arguments after the command go to `train`.
# Unless they or the config name an algorithm, workers gossip in int8, overlapped with compute where that is safe.
#
# 120 s before the time is up, srun's tasks get SIGTERM, but not this shell ("B:" would signal only the shell). They
# write a checkpoint and end with 75. The requeued job keeps its id, and so its WORKDIR, and resumes from there. Its
# output is appended, because a requeue would otherwise empty the log.
set -euo pipefail

: "${SHARED:?must name a bucket, or a folder that all nodes mount}"
# PYTHON has crossover_jax. By default it is that of the clone REPO's .venv, of the active environment, or of ./.venv.
active="${VIRTUAL_ENV:-${CONDA_PREFIX:-}}"
if [ -z "${REPO:-}" ] && { [ -x "$active/bin/crossover-jax" ] || [ ! -d "$SLURM_SUBMIT_DIR/.venv" ]; }; then
  PYTHON="${PYTHON:-$(command -v python3)}"
fi
REPO="${REPO:-$SLURM_SUBMIT_DIR}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
export PYTHONPATH="$REPO${PYTHONPATH:+:$PYTHONPATH}"  # a clone need not be installed
CONFIG="${CONFIG:-}"  # the name of a config, or a file
WORKDIR="${WORKDIR:-$SHARED/runs/crossover-$SLURM_JOB_ID}"
WORKERS="${WORKERS:-}"  # usually one per host: gradients go over NVLink
# Over all workers; a multiple of the number of GPUs.
BATCH_SIZE="${BATCH_SIZE:-}"
RESTARTS="${RESTARTS:-20}"  # after so many requeues, a save that comes too late ends the job

# For your own model, data or task, the trainer chooses what these variables leave open.
own_flags='--(model|data|task|flagfile|config.task)[= ]|--config=(finetune|images|task)[: ]'
own_keys='(^|[ {,])"?(config[.])?(dataset[.])?(data|data_dir|task)"? *[:=]'
config="$CONFIG"
if [[ " $*" =~ .*\ --config[=\ ]([^ ]+) ]]; then config="${BASH_REMATCH[1]}"; fi
settings=(--initialization_timeout=600)
if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
  settings+=(--config.dataset.data_dir="$SHARED/data")
  if ! [[ "--config=$config $*" =~ $own_flags ]]; then  # a built-in data set
    [[ " $*" == *" --dataset"* ]] || CONFIG="${CONFIG:-fashion_mnist}"
    WORKERS="${WORKERS:-$SLURM_JOB_NUM_NODES}"
    BATCH_SIZE="${BATCH_SIZE:-$((32 * SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))}"
    settings+=(--config.eval_batch_size="$BATCH_SIZE")
  fi
fi
if [ -n "$CONFIG" ]; then settings+=(--config="$CONFIG"); fi
if [ -n "$WORKERS" ]; then settings+=(--config.num_workers="$WORKERS"); fi
if [ -n "$BATCH_SIZE" ]; then settings+=(--config.batch_size="$BATCH_SIZE"); fi
for key in num_workers batch_size data_dir; do  # your flag overrides only one that is spelt alike
  [[ " ${*//-/_}" != *" __$key"* ]] || settings=("${settings[@]/#--config*.$key=/--$key=}")
done

# Overlaps messages with compute: off by default in jaxlib 0.10; 0.12 decides by the kind of GPU.
export XLA_FLAGS="--xla_gpu_enable_latency_hiding_scheduler=true${XLA_FLAGS:+ $XLA_FLAGS}"  # the last one counts
export CROSSOVER_JAX_WATCHDOG="${CROSSOVER_JAX_WATCHDOG:-7200}"  # seconds until XLA aborts a hang; 0: never
# Process 0 writes the cache, all read it. By default it keeps only what took a second to compile.
export JAX_COMPILATION_CACHE_DIR="${JAX_COMPILATION_CACHE_DIR:-$SHARED/jax-cache}"
export JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS="${JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS:-0}"
export CROSSOVER_JAX_NOTICE="${CROSSOVER_JAX_NOTICE:-120}"  # as in --signal; the trainer warns if a save takes longer
# Models of the Hub are downloaded once for all hosts, unless you have a cache of them. A login stays where it is.
hf_home="${XDG_CACHE_HOME:-${HOME:-}/.cache}/huggingface"
if [[ -z "${HF_HOME:-}" && ! -d "$hf_home/hub" && "$SHARED" != *://* ]]; then
  export HF_HOME="$SHARED/huggingface" HF_TOKEN_PATH="${HF_TOKEN_PATH:-$hf_home/token}"
fi

# This shell gets SIGTERM from scancel, and at the time limit if the save has outlasted the notice.
# shellcheck disable=SC2317,SC2329  # called by the trap
requeue_if_late() {
  [ "${SLURM_RESTART_COUNT:-0}" -lt "$RESTARTS" ] || return 0
  if [[ "$(scontrol show job "$SLURM_JOB_ID")" == *Reason=TimeLimit* ]]; then
    echo "the time is up before the save has ended: resuming from an earlier one; raise --signal=TERM@SECONDS" >&2
    scontrol requeue "$SLURM_JOB_ID"
  fi
}
trap 'requeue_if_late; exit 143' TERM

# --distribution=block puts process 0 on the first node, as JAX expects. Since Slurm 22.05 srun must be told the CPUs.
# srun returns the highest exit code of its tasks, 128 + the signal for a killed one. With --kill-on-bad-exit=1, the
# first task to end with 75 would get the others killed, and 137 would hide the 75. --wait gives them time.
srun --distribution=block --gpu-bind=none --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit=0 --wait=120 \
  "$PYTHON" -m crossover_jax train \
  "${settings[@]}" \
  --workdir="$WORKDIR" "$@" &
code=0
wait "$!" || code=$?  # a trap would wait for a command in the foreground
if [ "$code" -eq 75 ]; then scontrol requeue "$SLURM_JOB_ID"; fi  # any other error would recur
exit "$code"
