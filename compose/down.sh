#!/bin/sh
# Usage: down.sh COMPOSE_COMMAND...     for example: down.sh docker compose
# Remove the cluster's containers, including those of overlays that COMPOSE_FILE does not list.
#
# VOLUMES=1   Also delete the data and the certificates.
set -eu
cd "$(dirname "$0")"
. ./settings.sh
. ./checks.sh

case ${VOLUMES:-} in
"") "$@" down --remove-orphans ;;
1)
    require_all_overlays
    "$@" down --remove-orphans --volumes
    ;;
*) fail "VOLUMES must be 1 or unset" ;;
esac
