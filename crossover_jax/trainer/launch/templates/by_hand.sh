#!/bin/bash
# For hosts connected only by ssh: one process per host, which drives all its GPUs; one worker per host.
#
#   HOSTS="first second" WORKDIR=runs/first ./by_hand.sh --model=... --data=...
#
# This folder, the Python environment and the data must have the same paths on all hosts. All hosts must reach the first
# one at PORT, and each other at the ports that NCCL chooses.
#
# Each host keeps its checkpoints on its own disk. To replace a lost host, put a new one in its place in HOSTS.
# If SHARED names a bucket, or a folder that all hosts mount, runs, data and caches are kept there instead.
#
# Arguments after the command go to `train`.
# Unless they or the config name an algorithm, workers gossip in int8, overlapped with compute where that is safe.
#
# Exit code 75: a process got SIGTERM (ssh second pkill -f crossover_jax.train), so all wrote a checkpoint and ended.
# To resume from there with the same WORKDIR:
#   until WORKDIR=... ./by_hand.sh; do [ $? -eq 75 ] || break; done
set -euo pipefail

SHARED="${SHARED:-}"
: "${HOSTS:?must name the hosts, separated by spaces}"
PORT="${PORT:-8476}"                                        # any free port of the first host
GPUS="${GPUS:-8}"                                           # per host
# PYTHON has crossover_jax. By default it is that of the clone REPO's .venv, of the active environment, or of ./.venv.
active="${VIRTUAL_ENV:-${CONDA_PREFIX:-}}"
if [ -z "${REPO:-}" ] && { [ -x "$active/bin/crossover-jax" ] || [ ! -d "$PWD/.venv" ]; }; then
  PYTHON="${PYTHON:-$(command -v python3)}"
fi
REPO="${REPO:-$PWD}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
CONFIG="${CONFIG:-}"  # the name of a config, or a file
WORKDIR="${WORKDIR:-${SHARED:+$SHARED/}runs/crossover-$(date +%Y%m%d-%H%M%S)}"

read -ra hosts <<< "$HOSTS"
WORKERS="${WORKERS:-}"                                      # usually one per host: gradients go over NVLink
BATCH_SIZE="${BATCH_SIZE:-}"                                # over all workers; a multiple of the number of GPUs

# For your own model, data or task, the trainer chooses what these variables leave open.
own_flags='--(model|data|task|flagfile|config.task)[= ]|--config=(finetune|images|task)[: ]'
own_keys='(^|[ {,])"?(config[.])?(dataset[.])?(data|data_dir|task)"? *[:=]'
config="$CONFIG"
if [[ " $*" =~ .*\ --config[=\ ]([^ ]+) ]]; then config="${BASH_REMATCH[1]}"; fi
settings=(--initialization_timeout=600)
if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
  if [ -n "$SHARED" ]; then settings+=(--config.dataset.data_dir="$SHARED/data"); fi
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
if [ -n "$SHARED" ]; then export JAX_COMPILATION_CACHE_DIR="${JAX_COMPILATION_CACHE_DIR:-$SHARED/jax-cache}"; fi
export JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS="${JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS:-0}"
export CROSSOVER_JAX_GPUS="$GPUS"  # the trainer stops if a host has GPUs and JAX finds none
# Models of the Hub are downloaded once for all hosts, unless you have a cache of them. A login stays where it is.
hf_home="${XDG_CACHE_HOME:-${HOME:-}/.cache}/huggingface"
if [[ -n "$SHARED" && -z "${HF_HOME:-}" && ! -d "$hf_home/hub" && "$SHARED" != *://* ]]; then
  export HF_HOME="$SHARED/huggingface" HF_TOKEN_PATH="${HF_TOKEN_PATH:-$hf_home/token}"
fi
if [ -n "${HF_TOKEN:-}" ]; then  # as a file, because all users of a host can read a command line
  for host in "${hosts[@]}"; do ssh "$host" 'umask 077 && cat > .crossover_hf_token' <<< "$HF_TOKEN"; done
  # shellcheck disable=SC2088  # expanded by huggingface_hub
  export HF_TOKEN_PATH='~/.crossover_hf_token'
fi

command=(env -C "$REPO")  # ssh starts in the home folder, and passes no variables
for name in "${!XLA_@}" "${!JAX_@}" "${!NCCL_@}" "${!HF_@}" "${!CROSSOVER_JAX_@}"; do
  if [[ "$name" != *_TOKEN && "$name" != *_KEY ]]; then command+=("$name=${!name}"); fi
done
command+=(
  "$PYTHON" -m crossover_jax train
  --coordinator="${hosts[0]}:$PORT"
  --num_processes="${#hosts[@]}"
  "${settings[@]}"
  --workdir="$WORKDIR"
  "$@"
)

trap 'kill $(jobs -p) 2> /dev/null || true' EXIT  # -tt: a process that loses its terminal ends, so Ctrl-C ends all
for i in "${!hosts[@]}"; do
  # shellcheck disable=SC2029  # expanded here
  ssh -tt "${hosts[$i]}" "$(printf '%q ' "${command[@]}" "--process_id=$i")" < /dev/null &
done
code=0
for _ in "${hosts[@]}"; do
  wait -n || code=$((code ? code : $?))
  # The first failure ends this script and all processes. After exit code 75, wait: the others will end with 75 too.
  [ "$code" -eq 0 ] || [ "$code" -eq 75 ] || break
done
exit "$code"
