#!/bin/bash
#SBATCH --job-name=islands
#SBATCH --array=0-7
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --output=%x-%A-%a.out
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=TERM@120
#
# Islands on Slurm: an array of jobs that need not run together. Each is one island on one node, with all its GPUs.
#
#   crossover-jax islands keys "$SHARED/keys" island-{0..7}                     once
#   SHARED=/a/shared/folder KEYS=$SHARED/keys sbatch islands.sbatch
#
# Slurm starts each job as soon as it has a node. The first one begins the run, and later ones take its state. Several
# partitions or clusters that mount SHARED can join one run: give all of them the same WORKDIR, and each its own range,
# such as --array=8-15.
#
# Arguments after the command go to `island`. --mem=0 asks for all memory of the node, to which a save copies the state.
#
# The island gets SIGTERM 120 s before its time is up, writes a checkpoint and ends with 75. Its job is requeued alone.
# So is one that was killed, also for want of memory, up to RESTARTS times; for a lost node, Slurm does it. The other
# islands continue. A job that gets its node after the end of the run ends at once, with 0.
set -euo pipefail

: "${SHARED:?must name a folder that all nodes mount}"
: "${KEYS:?must name the folder that crossover-jax islands keys has made}"
# PYTHON has crossover_jax. By default it is that of the clone REPO's .venv, of the active environment, or of ./.venv.
active="${VIRTUAL_ENV:-${CONDA_PREFIX:-}}"
if [ -z "${REPO:-}" ] && { [ -x "$active/bin/crossover-jax" ] || [ ! -d "$SLURM_SUBMIT_DIR/.venv" ]; }; then
  PYTHON="${PYTHON:-$(command -v python3)}"
fi
REPO="${REPO:-$SLURM_SUBMIT_DIR}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
export PYTHONPATH="$REPO${PYTHONPATH:+:$PYTHONPATH}"  # a clone need not be installed
CONFIG="${CONFIG:-}"  # the name of a config, or a file
WORKDIR="${WORKDIR:-$SHARED/runs/islands-$SLURM_ARRAY_JOB_ID}"
ISLANDS="${ISLANDS:-$SLURM_ARRAY_TASK_COUNT}"         # over all arrays
BATCH_SIZE="${BATCH_SIZE:-}"                          # over all islands
# This node's address for the others; 0: any free port. If /etc/hosts maps a node's own name to 127.0.1.1, as Debian's
# does, the island refuses it: then write the command here that prints the node's IP address.
ADDRESS="${ADDRESS:-$SLURMD_NODENAME:0}"
RESTARTS="${RESTARTS:-20}"
NAME="island-$SLURM_ARRAY_TASK_ID"
TASK="${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"  # the job's own id would requeue the whole array

# For your own model, data or task, the trainer chooses what CONFIG and BATCH_SIZE leave open.
own_flags='--(model|data|task|flagfile|config.task)[= ]|--config=(finetune|images|task)[: ]'
own_keys='(^|[ {,])"?(config[.])?(dataset[.])?(data|data_dir|task)"? *[:=]'
config="$CONFIG"
if [[ " $*" =~ .*\ --config[=\ ]([^ ]+) ]]; then config="${BASH_REMATCH[1]}"; fi
settings=(--config.num_workers="$ISLANDS")
if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
  settings+=(--config.dataset.data_dir="$SHARED/data")
  if ! [[ "--config=$config $*" =~ $own_flags ]]; then  # a built-in data set
    [[ " $*" == *" --dataset"* ]] || CONFIG="${CONFIG:-fashion_mnist}"
    BATCH_SIZE="${BATCH_SIZE:-$((256 * ISLANDS))}"
  fi
fi
if [ -n "$CONFIG" ]; then settings+=(--config="$CONFIG"); fi
if [ -n "$BATCH_SIZE" ]; then settings+=(--config.batch_size="$BATCH_SIZE"); fi
for key in num_workers batch_size data_dir; do  # your flag overrides only one that is spelt alike
  [[ " ${*//-/_}" != *" __$key"* ]] || settings=("${settings[@]/#--config*.$key=/--$key=}")
done

# By default the cache keeps only what took a second to compile. With 0, a restarted island compiles nothing.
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
  if [[ "$(scontrol show job "$TASK")" == *Reason=TimeLimit* ]]; then
    echo "the time is up before the save has ended: resuming from an earlier one; raise --signal=TERM@SECONDS" >&2
    scontrol requeue "$TASK"
  fi
}
trap 'requeue_if_late; exit 143' TERM

island() {
  srun --cpus-per-task="$SLURM_CPUS_PER_TASK" \
    "$PYTHON" -m crossover_jax island \
    --roster="$WORKDIR/roster" \
    --name="$NAME" \
    --workdir="$WORKDIR/$NAME" \
    --bind="$ADDRESS" \
    --keys="$KEYS" \
    "${settings[@]}" "$@"
}

# If the task ran out of memory, srun returns 1, as for any error. Only its message tells them apart, so keep a copy.
errors="$(mktemp)"
trap 'rm -f "$errors"' EXIT
{ island "$@" 2>&1 >&3 | tee "$errors" >&2; } 3>&1 &
code=0
wait "$!" || code=$?  # a trap would wait for a command in the foreground
if [ "$code" -eq 1 ] && grep -q 'srun: error: .*: Out Of Memory' "$errors"; then code=137; fi

if [ "$code" -eq 75 ]; then
  scontrol requeue "$TASK"
elif [ "$code" -ge 128 ]; then  # killed. Any other error would recur
  # One line for each kill, beside the job's output. Slurm's own count includes the requeues at the time limit.
  record="$SLURM_SUBMIT_DIR/islands-$TASK.killed"
  kills=$((${SLURM_RESTART_COUNT:-0} + 1))
  # No command substitution here: bash 5.2 fails to run the trap if SIGTERM arrives while it begins one.
  if date "+%F %T $code" >> "$record"; then
    kills=0
    while read -r _; do kills=$((kills + 1)); done < "$record"
  fi
  if [ "$kills" -le "$RESTARTS" ]; then
    scontrol requeue "$TASK"
  else
    echo "$NAME was killed $kills times, more than RESTARTS=$RESTARTS, and is not started again" >&2
  fi
fi
exit "$code"
