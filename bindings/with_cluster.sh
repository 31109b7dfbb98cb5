#!/bin/sh
# Runs a command against a temporary, secured three-node cluster.
#
#   with_cluster.sh [--kill] CMD ARG...
#
# CMD gets the admin's credentials as DKV_BUNDLE, and also as DKV_ENDPOINTS, DKV_TRUST,
# DKV_CERTIFICATE and DKV_KEY. DKV_WRITER_BUNDLE is a bundle for `app`, without endpoints or role.
# With --kill, the nodes get SIGKILL one after another, 2 s apart, which forces a failover. Their
# supervisor restarts them.
#
# Exits with CMD's exit code, with 77 if dkv is not installed, or with 1 (printing the cluster's
# log) if the cluster fails to start or exits before CMD.
#
# Concurrent runs are safe: each reserves its ports by creating a directory named after them.
# DKV_TEST_PORT sets the first port to try.
set -eu
kill_nodes=no
if [ "$1" = --kill ]; then kill_nodes=yes; shift; fi

script_dir=$(cd "$(dirname "$0")" && pwd)
dkv=$script_dir/../.venv/bin/dkv
[ -x "$dkv" ] || dkv=$(command -v dkv || true)
if [ -z "$dkv" ]; then
  echo "skipped: dkv executable not found; install dkv, or run 'make run' once" >&2
  exit 77
fi

port_taken=11 # dkv's exit code when a port is in use.
ports_per_slot=16 # Client ports start at offset 0, and peer ports at offset 8.
slots_max=700 # Keeps all ports below the ephemeral range, which starts at 32768.
base_port=$((${DKV_TEST_PORT:-20000} / ports_per_slot * ports_per_slot))
slot=${DKV_TEST_PORT:+-1}
slot=${slot:-$$}
dir=
cluster=
command=

# The user's variables may name a real cluster, or its backups.
for variable in $(env | sed -nE 's/^(DKV(CTL)?_[A-Z0-9_]*)=.*/\1/p'); do unset "$variable"; done

cleanup() {
  for process in $command $cluster; do
    kill "$process" 2>/dev/null && wait "$process" || true
  done
  [ -z "$dir" ] || rm -rf "$dir"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# fail MESSAGE: prints the message and the cluster's log, then exits.
fail() {
  echo "$1:" >&2
  cat "$dir"/cluster/logs/*.log "$dir/log" >&2 || true
  exit 1
}

# Reserves the next free port range by creating its directory.
reserve_ports() {
  [ -z "$dir" ] || rm -rf "$dir"
  dir=
  tries=0
  while :; do
    slot=$((slot + 1))
    port=$((base_port + slot % slots_max * ports_per_slot))
    mkdir -m 700 "/tmp/dkv-cluster-$port" 2>/dev/null && break
    tries=$((tries + 1))
    [ $tries -lt $slots_max ] || { echo "no free ports; remove stale /tmp/dkv-cluster-*" >&2; exit 1; }
  done
  dir=/tmp/dkv-cluster-$port
}

# Starts the cluster and waits until it is ready.
start_cluster() {
  XDG_CONFIG_HOME=$dir "$dkv" local --dir "$dir/cluster" --client-port "$port" \
    --peer-port $((port + 8)) --etcd-port 0 >"$dir/log" 2>&1 &
  cluster=$!
  tries=0
  until grep -qs 'The cluster is ready' "$dir/log"; do
    if ! kill -0 "$cluster" 2>/dev/null; then
      exited_pid=$cluster
      cluster=
      wait "$exited_pid" || return $?
      return 1
    fi
    tries=$((tries + 1))
    [ $tries -lt 300 ] || return 1
    sleep 0.1
  done
}

code=$port_taken
for _ in 1 2 3 4 5; do
  reserve_ports
  if start_cluster; then code=0; else code=$?; fi
  [ $code = $port_taken ] || break # Try the next range if another program uses these ports.
done
[ $code = 0 ] || fail "the test cluster failed to start"
pids=$(sed -n 's/^  n[1-3] .* pid \([0-9]*\)$/\1/p' "$dir/log")

export XDG_CONFIG_HOME="$dir" # If CMD runs dkvctl, that must not find the user's contexts.
export DKV_ENDPOINTS="127.0.0.1:$port,127.0.0.1:$((port + 1)),127.0.0.1:$((port + 2))"
export DKV_TRUST="$dir/cluster/certs/trust"
export DKV_CERTIFICATE="$dir/cluster/certs/admin.cert"
export DKV_KEY="$dir/cluster/certs/admin.key"
export DKV_BUNDLE="$dir/cluster/certs/admin.dkvkey"
export DKV_WRITER_BUNDLE="$dir/app.dkvkey"
# Without a saved context, dkvctl finds no endpoints to write into the bundle.
XDG_CONFIG_HOME=$dir/nobody "${dkv}ctl" certs client app --dir "$dir/cluster/certs" \
  --bundle "$DKV_WRITER_BUNDLE" >>"$dir/log" 2>&1 || fail "cannot create bundle $DKV_WRITER_BUNDLE"
export DKVCTL_BUNDLE="$DKV_BUNDLE" # For dkvctl, and for the examples in the READMEs.
name=$1
exec 3<&0 # Keep stdin: a background command would otherwise get /dev/null.
"$@" <&3 3<&- &
command=$!
if [ $kill_nodes = yes ]; then set -- $pids; else set --; fi
ticks=0
while kill -0 "$command" 2>/dev/null; do
  kill -0 "$cluster" 2>/dev/null || fail "the test cluster exited while $name was still running"
  sleep 0.2
  ticks=$((ticks + 1))
  if [ $# != 0 ] && [ $((ticks % 10)) = 0 ]; then
    kill -9 "$1" 2>/dev/null || fail "the node with pid $1 exited unexpectedly"
    shift
  fi
done
exited_pid=$command
command=
wait "$exited_pid"
