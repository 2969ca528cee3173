#!/bin/bash
# For hosts connected only by ssh: one process per host, which drives all its GPUs; one worker per host.
#
#   SHARED=/a/shared/folder HOSTS="first second" ./by_hand.sh
#
# This folder, Python environment and SHARED must have the same paths on all hosts. All hosts must reach the first one
# at PORT, and each other at the ports that NCCL chooses.
#
# Arguments after the command go to `train`. Algorithm and keys come from the config: with fashion_mnist,
# --config.crossover.during=True hides the messages behind the gradient.
#
# Exit code 75: a process got SIGTERM (ssh second pkill -f crossover_jax.train), so all wrote a checkpoint and ended.
# To resume from there with the same WORKDIR:
#   until WORKDIR=... ./by_hand.sh; do [ $? -eq 75 ] || break; done
set -euo pipefail

: "${SHARED:?must name a bucket, or a folder that all hosts mount}"
: "${HOSTS:?must name the hosts, separated by spaces}"
PORT="${PORT:-8476}"                                        # any free port of the first host
GPUS="${GPUS:-8}"                                           # per host
# PYTHON has crossover_jax. By default it is that of a .venv in this folder or in the clone REPO, else the active one.
if [ -z "${REPO:-}" ] && [ ! -d "$PWD/.venv" ]; then PYTHON="${PYTHON:-$(command -v python3)}"; fi
REPO="${REPO:-$PWD}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
CONFIG="${CONFIG:-fashion_mnist}"  # the name of a config, or a file
WORKDIR="${WORKDIR:-$SHARED/runs/crossover-$(date +%Y%m%d-%H%M%S)}"

read -ra hosts <<< "$HOSTS"
WORKERS="${WORKERS:-${#hosts[@]}}"                          # gossip between hosts, gradients over NVLink
BATCH_SIZE="${BATCH_SIZE:-$((32 * ${#hosts[@]} * GPUS))}"   # over all workers; a multiple of the number of GPUs

command=(
  env -C "$REPO"  # ssh starts in the home folder
  # Overlaps messages with compute: off by default in jaxlib 0.10; 0.12 decides by the kind of GPU.
  XLA_FLAGS="--xla_gpu_enable_latency_hiding_scheduler=true"
  # Process 0 writes the cache, all read it. By default it keeps only what took a second to compile.
  JAX_COMPILATION_CACHE_DIR="$SHARED/jax-cache" JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS=0
  "$PYTHON" -m crossover_jax train
  --coordinator="${hosts[0]}:$PORT"
  --num_processes="${#hosts[@]}"
  --config="$CONFIG"
  --config.num_workers="$WORKERS"
  --config.batch_size="$BATCH_SIZE"
  --config.eval_batch_size="$BATCH_SIZE"
  --config.dataset.data_dir="$SHARED/data"
  --workdir="$WORKDIR"
  --initialization_timeout=600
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
