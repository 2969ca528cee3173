#!/bin/bash
# Cloud TPU: one v5e pod slice of 256 chips on 64 hosts, or several slices joined by the data centre's network (DCN).
#
#   export PROJECT=p ZONE=z NAME=n SLICES=2 SHARED=gs://a-bucket/folder
#   ./tpu_pod.sh create [--spot | --reserved] [...]   ask for the slices; the arguments go to gcloud
#   ./tpu_pod.sh setup PACKAGE [...]                  wait for them; install Python, PACKAGE, jax[tpu] and what follows
#   ./tpu_pod.sh doctor [...]                         check the chips and time their links; the arguments go to `doctor`
#   ./tpu_pod.sh run [...]                            start, and wait until it trains; the arguments go to `train`
#   ./tpu_pod.sh status                               how many hosts do what
#   ./tpu_pod.sh log [N]                              the newest lines of process N; by default of 0, which reports
#   ./tpu_pod.sh stop                                 all write a checkpoint and end, with 75
#   ./tpu_pod.sh delete [...]                         give the slices back; the arguments go to gcloud
#
# PACKAGE is a wheel of crossover_jax, a clone or a git URL. SHARED is a bucket, or a folder that all hosts mount, with
# the prepared data in SHARED/data. CONFIG is the name of a config, or a file of this machine.
# Unless the flags or the config name an algorithm, workers gossip in int8, overlapped with compute where that is safe.
# HF_TOKEN, if it is set, is copied to the hosts, for gated models of the Hub.
# `setup` installs the tested versions, which the wheel lists, except where JAX or an argument names another.
#
# Every command fails unless SLICES x HOSTS hosts have answered. TPU7x and later need jobset_tpu.yaml.
#
# `run` with the same WORKDIR resumes from the last checkpoint, after `stop` or on new slices. There is no automatic
# restart: exit code 75 means that the run was stopped by hand or has lost a slice. A preemption loses what
# followed the last timed save. `create --autocheckpoint-enabled` asks for time to save before maintenance.
#
# JAX finds coordinator and ids in the metadata of the TPU VMs. For a queued resource of several slices, these include
# the MEGASCALE_ variables, so there is nothing to set. For slices that were created one by one, export on every host,
# before `run`, MEGASCALE_COORDINATOR_ADDRESS (a host of slice 0), MEGASCALE_NUM_SLICES and MEGASCALE_SLICE_ID.
#
# Instead of `setup`, REPO may name a clone with its .venv on a file system that all hosts mount, or PYTHON an
# interpreter of the hosts that has crossover_jax.
set -euo pipefail

: "${PROJECT:?}" "${ZONE:?}" "${NAME:?}"
SLICES="${SLICES:-1}"
ACCELERATOR="${ACCELERATOR:-v5litepod-256}"
case "$ACCELERATOR" in                                      # hosts per slice; each has 4 chips, or all of a small one
  v5litepod-* | v6e-*) HOSTS="${HOSTS:-$((${ACCELERATOR##*-} <= 8 ? 1 : ${ACCELERATOR##*-} / 4))}" ;;
  v[234]-* | v5p-*) HOSTS="${HOSTS:-$((${ACCELERATOR##*-} / 8))}" ;;  # these names count cores, two to a chip
  *) : "${HOSTS:?must be the number of hosts in a slice of $ACCELERATOR}" ;;
esac
case "$ACCELERATOR" in
  v[234]-*) RUNTIME="${RUNTIME:-tpu-ubuntu2204-base}" ;;
  v5p-*) RUNTIME="${RUNTIME:-v2-alpha-tpuv5}" ;;
  v6e-*) RUNTIME="${RUNTIME:-v2-alpha-tpuv6e}" ;;
  *) RUNTIME="${RUNTIME:-v2-alpha-tpuv5-lite}" ;;
esac
PYTHON_VERSION="${PYTHON_VERSION:-3.13}"                    # what `setup` installs; the runtime's own is too old
JAX="${JAX:-jax[tpu]}"                                      # or one version, such as jax[tpu]==0.12.1
CONSTRAINTS="${CONSTRAINTS:-}"                              # a file of pip's constraints, in place of the wheel's
CONFIG="${CONFIG:-}"
WORKERS="${WORKERS:-$SLICES}"                               # a worker is a slice; it can also be a host, or part of one
BATCH_SIZE="${BATCH_SIZE:-}"                                # over all workers; a multiple of the number of chips
PATIENCE="${PATIENCE:-900}"                                 # seconds that `run` and `stop` wait for the hosts
PAUSE="${PAUSE:-10}"                                        # seconds between two looks at them

# What the hosts do. Each starts in its home folder, and has its files in ~/crossover, its output in ~/crossover.out.

host_check() {  # FILE CHECKSUM
  if [ "$(cksum < "$1")" != "$2" ]; then
    echo "$1 has not arrived on $(hostname)" >&2
    return 1
  fi
}

host_install() {  # PYTHON_VERSION WHEEL REQUIREMENT...
  local pins=--constraint=crossover_constraints.txt
  # uv fetches a Python without root. --target leaves the system's packages alone.
  [ -x crossover/uv/bin/uv ] || python3 -m pip install --quiet "$pins" --target crossover/uv uv
  crossover/uv/bin/uv venv --quiet --clear --python "$1" crossover/venv
  crossover/uv/bin/uv pip install --quiet "$pins" --python crossover/venv --refresh-package crossover_jax \
    "crossover_jax[huggingface,gcs] @ file://$PWD/$2" "${@:3}"
}

host_start() {  # WORKDIR COMMAND...
  mkdir -p crossover
  exec 9> crossover/lock  # held until the process has ended
  flock --wait 1 9 || return 0  # gcloud repeats a command whose connection broke
  rm -f crossover/pid crossover/code
  echo "$1" > crossover/workdir
  : > crossover.out
  (
    trap '' HUP
    "${@:2}" 9>&- &
    echo "$!" > crossover/pid
    code=0
    wait "$!" || code=$?
    echo "$code" > crossover/code
  ) >> crossover.out 2>&1 < /dev/null &
}

host_is_busy() {
  [ -e crossover/lock ] && ! flock --shared --nonblock crossover/lock true
}

host_state() {
  if host_is_busy && grep -q 'set up in .*; training' crossover.out; then  # said once all have joined and compiled
    echo "running process 0, which trains"
  elif host_is_busy; then
    echo running
  elif [ -s crossover/code ]; then
    echo "ended with $(cat crossover/code)"
  else
    echo idle
  fi
}

host_signal() {  # SIGNAL
  if host_is_busy; then kill -s "$1" "$(cat crossover/pid)" || true; fi  # it may end by itself meanwhile
}

host_errors() {
  if [ -s crossover/code ] && [ "$(cat crossover/code)" -ne 0 ]; then tail -n 20 crossover.out; fi
}

# How this machine reaches them

queued() {  # COMMAND ARGUMENT...
  local gcloud=(gcloud)
  if [[ "$1" == create && " $* " == *" --autocheckpoint-enabled "* ]]; then gcloud+=(alpha); fi  # only it has the flag
  "${gcloud[@]}" compute tpus queued-resources "$1" --project="$PROJECT" --zone="$ZONE" "${@:2}"
}

fail() {
  echo "tpu_pod.sh: $*" >&2
  exit 1
}

prepare_key() {
  # gcloud would make its key only at its first connection, and copies nothing if the agent holds only other keys.
  local key=~/.ssh/google_compute_engine fingerprint
  if [ ! -e "$key" ]; then
    (umask 077 && mkdir -p ~/.ssh)
    echo "making gcloud's key for ssh, $key" >&2
    if [ -t 0 ]; then ssh-keygen -q -t rsa -f "$key"; else ssh-keygen -q -t rsa -f "$key" -N ''; fi
  fi
  fingerprint="$(ssh-keygen -l -f "$key" | cut -d ' ' -f 2)"
  if [[ "$(ssh-add -l 2> /dev/null)" != *"$fingerprint"* ]]; then  # an agent for this command; yours stays as it is
    eval "$(ssh-agent -s)" > /dev/null
    own_agent="$SSH_AGENT_PID"
    ssh-add -q "$key"
  fi
}

queued_for_all() {  # COMMAND ARGUMENT...: gcloud's status says nothing, for it returns 0 even if it has reached no host
  if [ "$((SLICES * HOSTS))" -le 64 ]; then
    queued "$@" --node=all --worker=all || true
    return
  fi
  # gcloud takes 64 hosts at a time, and after a failure leaves out the rest. So each 64 get a gcloud of their own.
  local slice first last
  for ((slice = 0; slice < SLICES; slice++)); do
    for ((first = 0; first < HOSTS; first += 64)); do
      last=$((first + 63 < HOSTS ? first + 63 : HOSTS - 1))
      queued "$@" --node="$slice" --worker="$(seq "$first" "$last" | paste -s -d , -)" &
    done
  done
  wait
}

as_script() {  # COMMAND...: for the shell of a host, with the functions above. Its last line is the host's receipt
  declare -f host_check host_install host_start host_is_busy host_state host_signal host_errors
  echo "(set -e; $(printf '%q ' "$@"))"
  # shellcheck disable=SC2016  # expanded by the host
  echo 'echo "crossover-receipt $? $(hostname):$PWD"'
}

require_receipts() {  # COUNT: prints what the hosts have said. Returns 1 unless so many have done the command
  local num_hosts num_failed
  sed -e '/^crossover-receipt /d' -e 's/crossover-receipt .*//' "$scratch/answers"
  # Of distinct hosts: gcloud repeats a command whose connection broke.
  num_hosts="$(sed -n 's/.*crossover-receipt [0-9]* //p' "$scratch/answers" | sort -u | grep -c .)" || true
  num_failed="$(grep -c 'crossover-receipt [1-9]' "$scratch/answers")" || true
  if [ "$num_hosts" -eq "$1" ] && [ "$num_failed" -eq 0 ]; then return; fi
  grep -v 'Attempting to connect' "$scratch/errors" | awk '!seen[$0]++' >&2 || true
  if [ "$num_hosts" -ne "$1" ]; then
    echo "tpu_pod.sh: $num_hosts hosts have answered instead of $1 (SLICES=$SLICES, HOSTS=$HOSTS), and $NAME is" \
      "$(resource_state || echo unknown). If it has lost a slice: \`$0 delete\`, then \`$0 create\` again." >&2
  else
    echo "tpu_pod.sh: the command has failed on $num_failed of $1 hosts." >&2
  fi
  return 1
}

on_all_hosts() {
  queued_for_all ssh "$NAME" --command="$(as_script "$@")" > "$scratch/answers" 2> "$scratch/errors"
  require_receipts "$((SLICES * HOSTS))"
}

on_first_host() {
  queued ssh "$NAME" --node=0 --worker=0 --command="$(as_script "$@")" > "$scratch/answers" 2> "$scratch/errors" || true
  require_receipts 1
}

copy_to_hosts() {  # FILE NAME_ON_HOSTS: a host may still have an older file of that name
  queued_for_all scp "$1" "$NAME:$2" > "$scratch/copying" 2>&1
  on_all_hosts host_check "$2" "$(cksum < "$1")" && return
  grep -v 'Attempting to connect' "$scratch/copying" >&2 || true
  fail "$2 could not be copied to all hosts."
}

require_idle_hosts() {
  local found
  found="$(on_all_hosts host_state)"
  if grep -q '^running' <<< "$found"; then fail "a run is under way on $NAME: end it first, with \`$0 stop\`."; fi
}

resource_state() {
  queued describe "$NAME" --format='value(state.state)'
}

require_alive() {  # STATE
  case "$1" in
    FAILED | SUSPENDING | SUSPENDED | DELETING) fail "$NAME is $1: \`$0 delete\`, then \`$0 create\` again." ;;
  esac
}

wait_for_slices() {
  local state
  while true; do
    state="$(resource_state)"
    [ "$state" != ACTIVE ] || return 0
    require_alive "$state"
    echo "$NAME is $state; waiting"
    sleep "$PAUSE"
  done
}

constraints() {  # WHEEL REQUIREMENT...: the tested versions, without those that a requirement replaces
  python3 - "$@" << 'END'
import re, sys, zipfile
wheel, *requirements = sys.argv[1:]
def name(line): return re.match(r"[\w.-]*", line)[0].lower().replace("_", "-")
replaced = {name(line) for line in requirements if re.search("[=<>@]", line)}
if "jax" in replaced: replaced.add("jaxlib")
try:
    lines = zipfile.ZipFile(wheel).read("crossover_jax/trainer/launch/constraints.txt").decode().splitlines()
except (KeyError, zipfile.BadZipFile):
    print(f"WARNING: {wheel} lists no tested versions, so the hosts get the newest.", file=sys.stderr)
    lines = []
print(*(line for line in lines if name(line) not in replaced), sep="\n")
END
}

give_up() {  # the other hosts would keep their chips while they wait for the one that has failed
  on_all_hosts host_errors 2> /dev/null | awk '!seen[$0]++' >&2 || true
  on_all_hosts host_signal KILL 2> /dev/null || true
  fail "the run did not start: $*"
}

# The commands

create() {
  local nodes=(--node-id="$NAME")
  if [ "$SLICES" -gt 1 ]; then nodes=(--node-count="$SLICES" --node-prefix="$NAME"); fi
  queued create "$NAME" --accelerator-type="$ACCELERATOR" --runtime-version="$RUNTIME" "${nodes[@]}" "$@"
}

setup() {
  local wheel="${1:-}"
  [ -n "$wheel" ] || fail "\`setup\` must be followed by a wheel of crossover_jax, a clone or a git URL."
  if [[ "$wheel" != *.whl || "$wheel" == *://* ]]; then
    # Built here: all hosts get the same code, and none needs access to the repository.
    if [ -d "$wheel" ]; then wheel="$(cd "$wheel" && pwd)"; fi  # pip would look for a bare name in its index
    [[ -e "$wheel" || "$wheel" == *://* ]] || fail "PACKAGE must be a wheel, a clone or a git URL, got $wheel."
    if [[ "$wheel" == *://* && "$wheel" != git+* && "$wheel" != *.whl ]]; then wheel="git+$wheel"; fi
    printf '[build]\nbuild_base = %s\n' "$scratch/build" > "$scratch/setup.cfg"  # a clone's build/ has stale files
    DIST_EXTRA_CONFIG="$scratch/setup.cfg" \
      python3 -m pip wheel --quiet --no-deps --ignore-requires-python --wheel-dir "$scratch" "$wheel"
    wheel="$(echo "$scratch"/*.whl)"
  fi
  [ -f "$wheel" ] || fail "there is no wheel $wheel."
  if [ -z "$CONSTRAINTS" ]; then
    CONSTRAINTS="$scratch/constraints.txt"
    constraints "$wheel" "$JAX" "${@:2}" > "$CONSTRAINTS"
  fi
  [ -f "$CONSTRAINTS" ] || fail "CONSTRAINTS must be a file, got $CONSTRAINTS."
  wait_for_slices
  require_idle_hosts
  copy_to_hosts "$wheel" "$(basename "$wheel")"
  copy_to_hosts "$CONSTRAINTS" crossover_constraints.txt
  on_all_hosts host_install "$PYTHON_VERSION" "$(basename "$wheel")" "$JAX" "${@:2}"
  echo "installed $(basename "$wheel") on the $((SLICES * HOSTS)) hosts of $NAME"
}

doctor() {
  require_idle_hosts
  if [ -n "${REPO:-}" ]; then PYTHON="${PYTHON:-$REPO/.venv/bin/python}"; fi
  on_all_hosts env -C "${REPO:-.}" XLA_FLAGS="${XLA_FLAGS:-}" LIBTPU_INIT_ARGS="${LIBTPU_INIT_ARGS:-}" \
    "${PYTHON:-crossover/venv/bin/python}" -m crossover_jax doctor --distributed "$@"
}

run() {
  : "${SHARED:?must name a bucket, or a folder that all hosts mount}"
  WORKDIR="${WORKDIR:-$SHARED/runs/$NAME-$(date +%Y%m%d-%H%M%S)}"
  require_idle_hosts
  # For your own model, data or task, the trainer chooses what CONFIG and BATCH_SIZE leave open.
  own_flags='--(model|data|task|flagfile|config.task)[= ]|--config=(finetune|images|task)[: ]'
  own_keys='(^|[ {,])"?(config[.])?(dataset[.])?(data|data_dir|task)"? *[:=]'
  config="$CONFIG"
  if [[ " $*" =~ .*\ --config[=\ ]([^ ]+) ]]; then config="${BASH_REMATCH[1]}"; fi
  settings=(--config.num_workers="$WORKERS")
  if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
    settings+=(--config.dataset.data_dir="$SHARED/data")
    if ! [[ "--config=$config $*" =~ $own_flags ]]; then  # a built-in data set
      [[ " $*" == *" --dataset"* ]] || CONFIG="${CONFIG:-fashion_mnist}"
      BATCH_SIZE="${BATCH_SIZE:-$((32 * SLICES * HOSTS * 4))}"
      settings+=(--config.eval_batch_size="$BATCH_SIZE")
    fi
  fi
  if [ -n "$BATCH_SIZE" ]; then settings+=(--config.batch_size="$BATCH_SIZE"); fi
  for key in num_workers batch_size data_dir; do  # your flag overrides only one that is spelt alike
    [[ " ${*//-/_}" != *" __$key"* ]] || settings=("${settings[@]/#--config*.$key=/--$key=}")
  done
  local command=(env)
  if [ -n "${REPO:-}" ]; then
    command+=(-C "$REPO")
    PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
  elif [ -f "${CONFIG%%:*}" ]; then
    local file="${CONFIG%%:*}"  # an argument of the config may follow
    copy_to_hosts "$file" "crossover_config.${file##*.}"
    CONFIG="crossover_config.${file##*.}${CONFIG#"$file"}"
  fi
  if [ -n "$CONFIG" ]; then settings+=(--config="$CONFIG"); fi
  if [ -n "${HF_TOKEN:-}" ]; then  # as a file, because all users of a host can read a command line
    (umask 077 && echo "$HF_TOKEN" > "$scratch/token")
    copy_to_hosts "$scratch/token" .crossover_hf_token
    command+=("HF_TOKEN_PATH=~/.crossover_hf_token")
  fi
  if [[ "$SHARED" != *://* ]]; then command+=(HF_HUB_CACHE="$SHARED/huggingface/hub"); fi  # one download for all
  if [ -n "${HF_ENDPOINT:-}" ]; then command+=(HF_ENDPOINT="$HF_ENDPOINT"); fi
  if [ -n "${XLA_FLAGS:-}" ]; then command+=(XLA_FLAGS="$XLA_FLAGS"); fi
  command+=(
    # No flags by default. If only DCN is slow, try LIBTPU_INIT_ARGS=--megascale_grpc_num_channels=64
    # (AI-Hypercomputer/torchprime #300).
    LIBTPU_INIT_ARGS="${LIBTPU_INIT_ARGS:-}"
    # Process 0 writes the cache, all read it. By default it keeps only what took a second to compile.
    JAX_COMPILATION_CACHE_DIR="$SHARED/jax-cache" JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS=0
    "${PYTHON:-crossover/venv/bin/python}" -m crossover_jax train
    --distributed=yes
    "${settings[@]}"
    --workdir="$WORKDIR"
    --initialization_timeout=600
    "$@"
  )
  local argument
  for argument in "$@"; do
    if [[ "$argument" == --workdir=* ]]; then WORKDIR="${argument#*=}"; fi  # the last one counts
  done
  on_all_hosts host_start "$WORKDIR" "${command[@]}" || give_up "not all hosts could be reached."
  echo "waiting for the first step, with WORKDIR=$WORKDIR; Ctrl-C ends only the waiting"
  wait_for_training
}

wait_for_training() {
  local found have_all_answered deadline=$((SECONDS + PATIENCE))
  while true; do
    have_all_answered=true
    # A connection that breaks says nothing about the run, but a lost slice does.
    found="$(on_all_hosts host_state 2> /dev/null)" || { have_all_answered=false; require_alive "$(resource_state)"; }
    if grep -q '^ended with [1-9]' <<< "$found"; then
      give_up "a host has $(grep -m 1 '^ended with [1-9]' <<< "$found")."
    elif $have_all_answered && grep -q 'trains$' <<< "$found"; then
      echo "started; logs of all processes in $WORKDIR/logs"
      return
    elif $have_all_answered && ! grep -qv '^ended with 0' <<< "$found"; then
      echo "the run has already come to its end; logs of all processes in $WORKDIR/logs"
      return
    elif [ "$SECONDS" -ge "$deadline" ]; then
      fail "nothing trains after $PATIENCE s. The hosts were not stopped: see \`$0 status\` and \`$0 log\`."
    fi
    sleep "$PAUSE"
  done
}

status() {
  on_all_hosts host_state | sort | uniq -c
}

log() {
  # The TPU runtime numbers the processes, so process 0 may be on any host: read its log in the workdir.
  local workdir="${WORKDIR:-}"
  if [ -z "$workdir" ]; then
    workdir="$(on_first_host cat crossover/workdir)" || fail "no run is known on $NAME: name it with WORKDIR."
  fi
  local file="$workdir/logs/process-${1:-0}.log"
  if [[ "$file" == gs://* ]]; then
    gcloud storage cat "$file" | tail -n 50 && return
  else
    on_first_host env -C "${REPO:-.}" tail -n 50 "$file" && return
  fi
  echo "tpu_pod.sh: $file cannot be read, or not yet. This is the output of the first host:" >&2
  on_first_host tail -n 50 crossover.out
}

stop() {
  local found code=0 deadline=$((SECONDS + PATIENCE))
  on_all_hosts host_signal TERM || code=1  # those that were reached tell the others
  while true; do  # `delete` would cut off a checkpoint that is still being written
    found="$(on_all_hosts host_state)" || code=1
    grep -q '^running' <<< "$found" || break
    [ "$SECONDS" -lt "$deadline" ] || fail "hosts are still running after $PATIENCE s: see \`$0 log\`."
    sleep "$PAUSE"
  done
  [ -z "$found" ] || sort <<< "$found" | uniq -c
  return "$code"
}

delete() {
  queued delete "$NAME" --force "$@"  # --force: with its slices
}

case "${1:-}" in
  create | setup | doctor | run | status | log | stop | delete)
    scratch="$(mktemp -d)"
    own_agent=""
    trap 'rm -rf "$scratch"; [ -z "$own_agent" ] || kill "$own_agent"' EXIT
    if [ "$1" != create ] && [ "$1" != delete ]; then prepare_key; fi
    "$@"
    ;;
  *)
    echo "usage: $0 create|setup|doctor|run|status|log|stop|delete" >&2
    exit 2
    ;;
esac
