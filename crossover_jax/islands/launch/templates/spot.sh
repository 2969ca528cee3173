#!/bin/bash
# Runs a spot machine as one island. Restarts it after a kill and at the next boot, until the run ends.
#
#   ROSTER=/a/shared/roster KEYS=/etc/island NAME=spot-1 ADDRESS=10.0.3.7:7000 ./spot.sh
#
# Run this on each machine, with its own NAME and ADDRESS. ROSTER is a folder that all machines mount, or the same list
# on all, spot-1=10.0.3.7:7000,spot-2=...; with a list, one island needs --found=True until the run has begun, and a
# machine that lost its WORKDIR does not see that the run has ended: stop it yourself. KEYS needs ca.crt, NAME.crt and
# NAME.key; `crossover-jax islands keys` makes them for any names in advance. WORKDIR is on the machine's own disk: an
# island that restarts without it takes a peer's state.
#
# Arguments after the command go to `island`, such as --advertise=HOST:PORT if others use another address.
#
# SIGTERM announces the end: the island writes a checkpoint, and this script ends with 75 without a restart. systemd
# sends it when the machine shuts down, which leaves about 25 s: too few for a large model on a slow disk. EC2 gives
# 120 s of notice, but only in its metadata: set EC2_METADATA=http://169.254.169.254 to watch for it, with curl.
#
# To start at every boot, use a unit, with the variables above and PYTHON in its environment file:
#
#   [Unit]
#   After=network-online.target remote-fs.target
#   [Service]
#   WorkingDirectory=/opt/crossover
#   EnvironmentFile=/etc/island/environment
#   ExecStart=/opt/crossover/spot.sh
#   KillMode=mixed
#   TimeoutStopSec=25
#   [Install]
#   WantedBy=multi-user.target
set -euo pipefail

: "${ROSTER:?must name the folder or the list by which islands find each other}"
: "${KEYS:?must name the folder of this island\'s keys}"
: "${NAME:?must name this island}"
: "${ADDRESS:?must be the host:port of this machine at which the others reach it}"
# PYTHON has crossover_jax. By default it is that of the clone REPO's .venv, of the active environment, or of ./.venv.
active="${VIRTUAL_ENV:-${CONDA_PREFIX:-}}"
if [ -z "${REPO:-}" ] && { [ -x "$active/bin/crossover-jax" ] || [ ! -d "$PWD/.venv" ]; }; then
  PYTHON="${PYTHON:-$(command -v python3)}"
fi
REPO="${REPO:-$PWD}"
PYTHON="${PYTHON:-$REPO/.venv/bin/python}"
export PYTHONPATH="$REPO${PYTHONPATH:+:$PYTHONPATH}"  # a clone need not be installed
CONFIG="${CONFIG:-}"  # the name of a config, or a file
WORKDIR="${WORKDIR:-$REPO/runs/$NAME}"
ISLANDS="${ISLANDS:-8}"                           # the expected number
BATCH_SIZE="${BATCH_SIZE:-}"                      # over all islands
PAUSE="${PAUSE:-5}"                               # seconds before a restart, and between looks at EC2_METADATA

# For your own model, data or task, the trainer chooses what CONFIG and BATCH_SIZE leave open.
own_flags='--(model|data|task|flagfile|config.task)[= ]|--config=(finetune|images|task)[: ]'
own_keys='(^|[ {,])"?(config[.])?(dataset[.])?(data|data_dir|task)"? *[:=]'
config="$CONFIG"
if [[ " $*" =~ .*\ --config[=\ ]([^ ]+) ]]; then config="${BASH_REMATCH[1]}"; fi
settings=(--config.num_workers="$ISLANDS")
if ! grep -Eqs "$own_keys" "${config%%:*}"; then  # else a config file names them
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
export JAX_COMPILATION_CACHE_DIR="${JAX_COMPILATION_CACHE_DIR:-$REPO/runs/jax-cache}"
export JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS="${JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS:-0}"
notice=25  # TimeoutStopSec
[ -z "${EC2_METADATA:-}" ] || notice=110
export CROSSOVER_JAX_NOTICE="${CROSSOVER_JAX_NOTICE:-$notice}"  # the trainer warns if a save takes longer

has_ec2_notice() {
  local ask=(curl --silent --fail --noproxy '*' --max-time 2) token
  token="$("${ask[@]}" -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 60' "$EC2_METADATA/latest/api/token")" &&
    "${ask[@]}" -H "X-aws-ec2-metadata-token: $token" "$EC2_METADATA/latest/meta-data/spot/instance-action" > /dev/null
}

told="" island=""
trap 'told=yes; [ -z "$island" ] || kill -TERM "$island" 2> /dev/null || true' TERM INT
if [ -n "${EC2_METADATA:-}" ]; then
  command -v curl > /dev/null || { echo "spot.sh: EC2_METADATA needs curl, which is missing: install it" >&2; exit 1; }
  (
    until has_ec2_notice; do sleep "$PAUSE"; kill -0 $$ 2> /dev/null || exit; done
    kill -TERM $$
  ) &
  watcher=$!
  trap 'kill "$watcher" 2> /dev/null || true' EXIT
fi
while [ -z "$told" ]; do
  "$PYTHON" -m crossover_jax island \
    --roster="$ROSTER" \
    --name="$NAME" \
    --workdir="$WORKDIR" \
    --bind="$ADDRESS" \
    --keys="$KEYS" \
    "${settings[@]}" "$@" &
  island=$!
  [ -z "$told" ] || kill -TERM "$island"
  code=0
  wait "$island" || code=$?
  # A signal to this shell ends its `wait`, but not the island.
  while kill -0 "$island" 2> /dev/null; do code=0; wait "$island" || code=$?; done
  island=""
  # Restart after 75, and after 128 or more (killed). Any other error would recur.
  if [ -n "$told" ] || { [ "$code" -ne 75 ] && [ "$code" -lt 128 ]; }; then exit "$code"; fi
  echo "spot.sh: island $NAME ended with $code, and is started again" >&2
  sleep "$PAUSE"
done
exit 75
