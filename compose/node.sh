#!/bin/sh
# The image's entry point and health check.
#
# dkv-node run [ARGUMENT…]   Run `dkv`.
# dkv-node check             Succeed if the node can serve a linearizable read.
#
# If a volume is mounted at /restore-guard, the first successful check leaves a mark in it. From
# then on, a node without data waits for a cluster or a restore instead of bootstrapping an empty
# cluster. `make compose-restore` leaves the same mark before it begins.
set -eu
guard=/restore-guard

case $1 in
run)
    shift
    if [ -e $guard/on ]; then export DKV_INITIAL_CLUSTER_STATE=existing; fi
    exec dkv "$@"
    ;;
check)
    # This uses a plain socket, because urllib would make it twice as expensive.
    python3 -ISc "from socket import create_connection
s = create_connection(('127.0.0.1', 9464), 4)
s.sendall(b'GET /readyz HTTP/1.0\r\n\r\n')
raise SystemExit(b' 200 ' not in s.recv(99))"
    if [ ! -e $guard/on ] && mountpoint -q $guard; then
        touch $guard/on
        sync $guard
    fi
    ;;
esac
