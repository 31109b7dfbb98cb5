#!/bin/sh
# Usage: rotate.sh COMPOSE_COMMAND...     for example: STEP=start rotate.sh docker compose
# Run one step of a CA rotation, and install its files. See docs/operations/compose.md.
#
# STEP      start, clients, nodes or finish.
# SKIP      The members and clients not to wait for, separated by spaces.
# FORCE=1   Do not check that the cluster is ready for the step.
set -eu
cd "$(dirname "$0")"
. ./settings.sh
. ./checks.sh
compose=$*

case ${STEP:-} in
start | clients | nodes | finish) ;;
*) fail "set STEP to start, clients, nodes or finish, in this order" ;;
esac
require_all_overlays

set -- "$STEP"
status=
if [ "${FORCE:-}" = 1 ]; then
    set -- "$@" --force
elif [ "$STEP" != start ]; then
    # The container that has the CA key has no network.
    status=$($compose run --rm -T ctl certs status -o json </dev/null)
    set -- "$@" --status -
    for name in ${SKIP:-}; do
        set -- "$@" "--skip=$name"
    done
fi
printf '%s\n' "$status" | $compose run --rm -T certs rotate "$@"
echo
echo "The cluster's own containers have their new files."
case $STEP in
start) echo "Next: make compose-rotate STEP=clients" ;;
clients) echo "Next: replace all bundles, restart etcd clients, and run make compose-rotate STEP=nodes" ;;
nodes) echo "Next: make compose-rotate STEP=finish" ;;
finish) echo "Next: replace all bundles once more, and restart etcd clients" ;;
esac
