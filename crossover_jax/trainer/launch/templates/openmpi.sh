#!/bin/bash
# Open MPI 4 or 5, for hosts with several GPUs: one process per GPU, one worker per host.
#
#   SHARED=/a/shared/folder HOSTFILE=hosts GPUS=8 ./openmpi.sh
#
# HOSTFILE: one host per line. Coordinator and ranks are passed explicitly. JAX by itself reads only Open MPI 4's
# variables, and since 0.12 those of Open MPI 5 if mpi4py is installed (jax-ml/jax #14576, #40512). It also assumes that
# process 0 runs on the host of mpirun. NCCL carries all data, MPI none.
#
# Arguments after the command go to `train`.
# Unless they or the config name an algorithm, workers gossip in int8, overlapped with compute where that is safe.
#
# Exit code 75: a process got SIGTERM, so all wrote a checkpoint and ended. To resume with the same WORKDIR:
#   until WORKDIR=... ./openmpi.sh; do [ $? -eq 75 ] || break; done
# Send SIGTERM to a process, not to mpirun, which would kill all processes a second later.
set -euo pipefail

: "${SHARED:?must name a bucket, or a folder that all hosts mount}"
: "${HOSTFILE:?must name a file with one host a line}"
GPUS="${GPUS:-8}"                                           # per host
PORT="${PORT:-8476}"                                        # any free port of the first host
# PYTHON has crossover_jax. By default it is that of the clone REPO's .venv, of the active environment, or of ./.venv.
active="${VIRTUAL_ENV:-${CONDA_PREFIX:-}}"
if [ -z "${REPO:-}" ] && { [ -x "$active/bin/crossover-jax" ] || [ ! -d "$PWD/.venv" ]; }; then
  PYTHON="${PYTHON:-$(command -v python3)}"
fi
REPO="${REPO:-$PWD}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
export PYTHONPATH="$REPO${PYTHONPATH:+:$PYTHONPATH}"  # a clone need not be installed
CONFIG="${CONFIG:-}"  # the name of a config, or a file
WORKDIR="${WORKDIR:-$SHARED/runs/crossover-$(date +%Y%m%d-%H%M%S)}"

mapfile -t hosts < <(awk '!/^#/ && NF {print $1}' "$HOSTFILE")
WORKERS="${WORKERS:-}"                                      # usually one per host: gradients go over NVLink
BATCH_SIZE="${BATCH_SIZE:-}"                                # over all workers; a multiple of the number of GPUs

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
    WORKERS="${WORKERS:-${#hosts[@]}}"
    BATCH_SIZE="${BATCH_SIZE:-$((32 * ${#hosts[@]} * GPUS))}"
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
export CROSSOVER_JAX_GPUS="$GPUS"  # the trainer stops if a host has GPUs and JAX finds none
# Models of the Hub are downloaded once for all hosts, unless you have a cache of them. A login stays where it is.
hf_home="${XDG_CACHE_HOME:-${HOME:-}/.cache}/huggingface"
if [[ -z "${HF_HOME:-}" && ! -d "$hf_home/hub" && "$SHARED" != *://* ]]; then
  export HF_HOME="$SHARED/huggingface" HF_TOKEN_PATH="${HF_TOKEN_PATH:-$hf_home/token}"
fi

exported=(-x PYTHONPATH)  # other hosts get no variable that is not named
for name in "${!XLA_@}" "${!JAX_@}" "${!NCCL_@}" "${!HF_@}" "${!CROSSOVER_JAX_@}"; do exported+=(-x "$name"); done

# Rank i of a host drives its i-th GPU. Without JAX_LOCAL_DEVICE_IDS, each process would take all GPUs.
# shellcheck disable=SC2016  # expanded by each process
mpirun --hostfile "$HOSTFILE" -np "$((${#hosts[@]} * GPUS))" --map-by "ppr:$GPUS:node" --bind-to none \
  "${exported[@]}" \
  bash -c '
    set -euo pipefail
    export JAX_LOCAL_DEVICE_IDS="$OMPI_COMM_WORLD_LOCAL_RANK"
    exec "$@" --num_processes="$OMPI_COMM_WORLD_SIZE" --process_id="$OMPI_COMM_WORLD_RANK"
  ' bash "$PYTHON" -m crossover_jax train \
  --coordinator="${hosts[0]}:$PORT" \
  "${settings[@]}" \
  --workdir="$WORKDIR" "$@"
